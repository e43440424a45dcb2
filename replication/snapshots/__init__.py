"""Snapshot transfer to followers whose missing log entries were compacted, and backups.

Start with `snapshots`, which connects the leader's `snapshot_sender` and the follower's `snapshot_receiver` to Raft.
The protocol is in `network.snapshot_transfer`, and the file format in `raftq.storage.snapshot`.
"""
