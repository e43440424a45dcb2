"""What the blocking `Client` (`client/sync.py`) is built on: an event loop in a background thread.

Start with `sync_base.py`.
"""
