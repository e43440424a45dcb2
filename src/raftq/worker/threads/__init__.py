"""Runs handlers in threads that can be abandoned. Start with `thread_pool.py`."""
