"""Deterministic simulator: runs a whole cluster in one process and one thread, on simulated time. A seed always gives
the same run.

The nodes run the real `replication` and `storage` code, with LMDB in an in-memory folder. The clock, event loop,
network, disk latency and faults are simulated. The idea is from TigerBeetle's VOPR and FoundationDB's simulation.

Start with `simulation`, which performs one run. `faults` derives the fault schedule from the seed, `nemesis` injects
the faults, `clients` generates the workload, and `checkers` verifies each step, partly against the model in
`reference`. `mutations` and `mutation_runner` show that the checkers find deliberate bugs.
"""
