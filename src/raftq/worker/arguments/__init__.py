"""Converts a message into the arguments of its handler. Start with `parameters.py`."""
