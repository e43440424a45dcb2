"""The route handlers, with one module for each resource. The handlers for messages are in `messages/`.

A handler takes a `RequestContext`, proposes a command or reads the tables, and returns a `Response`. Its docstring is
the route's text in the OpenAPI document. `api/route_table.py` maps paths to handlers, and `topics.py` is a typical
module to read first.
"""
