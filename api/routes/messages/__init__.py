"""The route handlers for messages, and the conversion of messages between requests, storage and responses.

Start with `enqueue.py`, `leases.py` and `settlements.py`, which follow the life of a message. Streams and transactions
reuse these modules. `message_content.py` packs and unpacks the content of a message.
"""
