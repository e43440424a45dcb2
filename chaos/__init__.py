"""Fault-injection tests of raftq: Jepsen-style chaos runs on real nodes, and a deterministic simulator.

In a chaos run, clients use a cluster (`clusters/`) while `nemeses/` inject faults. Every operation is recorded in a
history (`history.py`), which `checkers/` then verify. Start with `run.py`. The simulator is in `simulation/`, and
`DESIGN.md` describes both.
"""
