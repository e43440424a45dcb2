"""What the archive records: the messages that leave a queue, and the remains of purged and deleted queues.

`recorder` observes the state machine and produces the records of `records`. They are no part of the replicated state:
`node.archive` writes them to files, and `api.archive` serves them. `purged_queue` rebuilds a queue from its remains.
"""
