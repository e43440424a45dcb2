"""The HTTP API of a node: the REST routes, WebSocket streams, the SQS API, monitoring and the dashboard.

Start with `route_table.py`, which lists every route with its handler, and `app.py`, which dispatches each request.
`interfaces.py` says what the API needs from its node. `DESIGN.md` follows one request from the socket to the leader.
"""
