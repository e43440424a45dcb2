"""What happens when a job fails: the decision (`decision.py`), the circuit breaker, poison messages, and the logs."""
