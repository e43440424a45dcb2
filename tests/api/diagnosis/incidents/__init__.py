"""Measures whether `raftq why` notices incidents, on the real state machine and rules, in virtual time.

`plan` generates services from a seed, `service` plays their producers and workers, and `run` asks for the causes.
`quiet` does the same for incidents in which few or no attempts fail.
"""
