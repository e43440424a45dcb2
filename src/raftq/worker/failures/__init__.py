"""What happens when a job fails: the decision (`decision.py`), the circuit breaker, standing back (`streak.py`),
poison messages, and the logs.
"""
