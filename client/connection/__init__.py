"""Gets a request to the cluster: finds a node, sends the request, and retries it when that is safe.

Start with `request_retries.py`. `discovery.py` chooses the node, and `transport.py` makes one attempt.
"""
