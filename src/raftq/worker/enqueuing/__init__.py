"""The methods of a decorated function, such as `enqueue` and `result`. Start with `submission.py`."""
