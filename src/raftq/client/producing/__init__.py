"""Sends messages and batches, and follows them until they end.

Start with `producer.py`, which coalesces enqueues. `batches.py` builds workflows, and `watch.py` follows their state.
"""
