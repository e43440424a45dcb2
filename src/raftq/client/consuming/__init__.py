"""Receives messages: leases them ahead, renews their leases, and settles them.

Start with `consumer.py`, which yields the objects of `delivery.py`. Each has a `Lease` (`lease.py`) with all its state.
`leases.py` renews the leases of a client, and sends their settlements.
"""
