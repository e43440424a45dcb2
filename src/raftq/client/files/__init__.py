"""Copies files into queues (`raftq write`) and queues into files (`raftq read`), line by line and exactly once.

Start with `file_to_queue.py` and `queue_to_file.py`, which explain how each resumes after a crash. `sidecar.py` is
their checkpoint file, `line_format.py` maps lines to messages, and `source_file.py` and `output_file.py` do the file
I/O.
"""
