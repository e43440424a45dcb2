"""Gets a request to the cluster: finds a node, sends the request, and retries it when that is safe.

Start with `decision.py`, which has the rules of retries, and with `request_retries.py`, which carries them out.
`nodes/` chooses the node, and `http/` moves the bytes. `DESIGN.md` has the reasons.
"""
