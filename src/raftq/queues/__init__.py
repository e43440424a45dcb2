"""The replicated state machine of the queues: it applies the commands of the Raft log to the tables.

The modules of this folder are the core: enqueue, leases, retries, timers, and their storage. `features/` adds
everything else through the hooks in `hooks`. `reads/` and `views/` provide read-only queries.

Start with `machine`, then follow one message through `enqueue` and `leases`. DESIGN.md gives an overview.
"""
