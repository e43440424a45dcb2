"""The HTTP wire format: parsing, responses, error responses, and the schemas of request and response bodies.

Start with `request_schemas.py` and `response_schemas.py` for the bodies, and `problems.py` for errors.
`fast_parser.py` is the fast path that parses common requests without aiohttp. Nothing here depends on a node's state.
"""
