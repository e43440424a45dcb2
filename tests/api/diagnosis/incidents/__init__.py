"""Measures whether `raftq why` notices incidents, on the real state machine and rules, in virtual time.

`plan` generates services from a seed, `service` plays their producers and workers, and `run` asks for the causes.
"""
