"""The Python client of raftq, and the worker that runs a program's handlers.

Start with `client.py` (`AsyncClient`) and `operations/` (one method per API operation). `connection/` retries requests
across leader changes, `consuming/` prefetches messages and renews their leases, and `worker/` runs handlers.
`exports.py` lists the names that `raftq` exports. DESIGN.md maps the other modules.
"""

from __future__ import annotations
