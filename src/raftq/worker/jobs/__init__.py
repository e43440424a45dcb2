"""Runs one job, from the call of its handler to its settlement. Start with `job_attempt.py`.

Bulk calls use `supervisor.py` and `call_leases.py` too.
"""
