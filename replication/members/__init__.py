"""Cluster membership at run time: which peers are admitted, how members change, and which of them are healthy.

Start with `members`, which ties the cluster configuration to the network. A member is identified by the uuid of its
data folder, so `peer_admission` and `self_exclusion` keep out nodes whose data was wiped or rolled back.
"""
