"""A cluster that serves real workers, with JSON jobs of 2 KiB. Start with `sizing.py`."""
