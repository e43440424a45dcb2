"""Consumes the queues, and starts a job for each message. Start with `run_loop.py`."""
