"""Diagnoses why work is stuck. A *cause* is one finding of `raftq why`, such as a queue without a consumer.

Start with `cause_types`, which defines every cause and its texts. `cause_finder` gathers the facts, and passes them to
the pure functions in the `*_rules` modules. `cause_history` records past causes, and `metrics_summary` caches the
current causes for Prometheus.
"""
