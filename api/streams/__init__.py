"""The WebSocket at `/v1/stream`: many pipelined operations on one connection, and push delivery with credit.

Start with `stream_handler.py`. `frames.py` has the wire format, `coalescing.py` merges consecutive operations into one
command, and `subscriptions.py` pushes messages.
"""
