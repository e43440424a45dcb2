"""The clusters on which chaos runs inject faults.

Start with `cluster.py`, the interface. `local.py` implements it with processes, `docker.py` with containers, and
`remote.py` with the user's own machines. The other modules inject network, clock and disk faults for them.
"""
