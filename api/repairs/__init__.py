"""Restores, undos and replays: the repairs that copy stored messages into a queue.

Start with DESIGN.md and `decisions`. `queue_copy` and `page_sender` are shared with `raftq restore`, and
`queues.features.copies` decides which copies a queue takes.
"""
