"""`make bench NAME=fleet`: a cluster that serves real workers, with JSON jobs of 2 KiB.

`idle_and_failures.py` measures hundreds of mostly idle workers, and `sizing.py` what a node needs at steady rates.
"""
