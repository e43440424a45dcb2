"""Re-seeding: a member whose data is damaged or lost gets a new data folder, and copies the data from the others.

For Raft, this is the replacement of a member by its own name. Start with `conditions`, which decides when that is safe.
`approvals` applies the decision on the leader. A damaged node asks with `damaged_node`, and a node that runs on an
empty folder with `empty_folder`. Nothing here reads a file or a clock of its own.
"""
