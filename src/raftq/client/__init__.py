"""The Python client of raftq, and the worker that runs a program's handlers.

Start with `client.py` (`AsyncClient`) and `operations/` (one method per API operation). `connection/` retries requests
across leader changes, and `consuming/` prefetches messages and renews their leases. DESIGN.md maps the other modules.
"""
