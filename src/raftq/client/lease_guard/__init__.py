"""The lease guard: a helper process that extends a client's leases while the client's event loop is blocked.

Start with `guard.py`, which starts the process and tells it about the leases through shared memory. `process.py` is the
program that it runs.
"""
