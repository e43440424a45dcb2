"""The commands that send, lease, settle and show messages, directly or through topics, schedules, batches and files.

Start with `commands.py`, which has `raftq messages`.
"""
