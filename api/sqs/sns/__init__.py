"""The part of Amazon SNS that fans messages out to SQS queues, implemented with raftq's topics.

Start with `operations`, the table of handlers. `publishing`, `topics` and `subscriptions` have most of them, and
`envelope` builds the JSON in which a subscribed queue's consumers receive a message.
"""
