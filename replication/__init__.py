"""The Raft engine, which replicates a deterministic state machine across the nodes of a cluster.

`replica` is its interface for the rest of a node, and `state_machine` the interface that it drives. To read the
implementation, start with `cycle` (the Ready loop), then `raft.raft` (the algorithm). `network`, `members`,
`forwarding` and `snapshots` connect the nodes. DESIGN.md lists the modules and the invariants.
"""
