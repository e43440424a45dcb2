"""Encodes and decodes what a message carries: its body, its trace context and the traceback of its failure.

Start with `body_encoding.py`. `codec.py` adds client-side encryption.
"""
