"""Trackers that observe the applied commands, and keep statistics in memory. They are not part of the replicated state.

Start with `observer`, the base of most trackers. `incidents` has the queries with which `raftq why` reads them.
"""
