"""Moves the bytes of one request to one address. It knows nothing of retries, leaders or clusters.

Start with `transport.py`, which chooses between aiohttp and raftq's own connections in `direct_pool.py`.
"""
