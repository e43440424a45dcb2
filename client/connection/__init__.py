"""Gets a request to the cluster: finds a node, sends the request, and retries it when that is safe.

Start with `request_retries.py`. `discovery.py` chooses the node, `transport.py` makes one attempt,
`response_outcomes.py` classifies its response, and `retry_state.py` decides whether another may follow.
"""
