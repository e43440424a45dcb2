"""The Python client of raftq, and the worker that runs a program's handlers.

Start with `client.py` (`AsyncClient`) and `operations.py` (one method per API operation). `request_retries.py` retries
requests across leader changes, `consumer.py` and `leases.py` prefetch messages and renew their leases, and `worker/`
runs handlers. `exports.py` lists the names that `raftq` exports. DESIGN.md maps the other modules.
"""
