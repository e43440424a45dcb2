"""Receives messages: leases them ahead, renews their leases, and settles them.

Start with `consumer.py`, which yields the objects of `delivery.py`. `leases.py` renews and settles their leases.
"""
