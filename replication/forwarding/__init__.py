"""Forwarding from followers to the leader, so that every node can accept commands and linearizable reads.

Start with `follower_side`, which describes the protocol; `leader_side` and `outcome_sender` are the other half. `rpc`
has remote procedure calls for everything else, such as membership changes.
"""
