"""The part of re-seeding that concerns the process and its files. `replication.reseed` has the protocol.

Start with `repair`, which takes over when a node has stopped on damaged data. `upkeep` runs in a healthy node.
"""
