"""Restores, undos and replays: the repairs that copy stored messages into a queue.

`queue_copy` and `page_sender` are shared with `raftq restore`. `targets` has the rule for a second run, and
`queues.features.copies` decides which copies a queue takes.
"""
