"""Keeps a recovered cluster and the cluster that it has replaced (the old site) from running side by side unnoticed.

`records` has the files in the data folder. `watch` notices the other cluster in peer handshakes, and stops a node of
the old site from serving clients.
"""
