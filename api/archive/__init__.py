"""Serves the archive over HTTP. `routes` has the handlers, and `reader` combines the archive files of all nodes."""
