"""An API that is compatible with Amazon SQS, so that AWS SDKs and tools work with raftq. `sns/` adds SNS topics.

Start with `endpoint`, which authenticates and decodes a request, and has the table of operations. The handlers are in
`sending`, `receiving`, `queue_operations` and `move_tasks`. `shapes` has the request and response types, and
`message_codec` converts SQS messages to raftq's stored format.
"""
