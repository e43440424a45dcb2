"""The path of every request: connection, routing, authorization, and from a handler to the leader.

Start with `context.py`, whose `RequestContext` every handler receives. In the order of a request, the main modules are
`listener.py`, `connection.py`, `routing.py`, `auth.py`, and then `proposals.py` for writes or `reads.py` for reads.
"""
