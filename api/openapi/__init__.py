"""The OpenAPI document, generated from the route table and the schemas, and the page `/docs` that shows it.

Start with `generator.py`. `route_metadata.py` has the few parts that are written by hand.
"""
