"""`raftq apply` and `raftq export`: the queues, topics and schedules of a cluster in a TOML file.

`sources` reads and merges the files, `declarations` validates them, `plan` compares them with the cluster, and
`commands` prints and runs the plan. `export` goes the other way. All of it uses the public HTTP API.
"""
