"""Benchmarks of raftq. `python -m raftq.bench NAME` runs one, and writes its section of a page.

Start with `__main__.py`, which maps each name to a module with a `run` function, such as `throughput.py`. The
benchmarks share `cluster.py` (starts nodes), `load_generator.py` and `request_scripts.py` (send the load),
`system_stats.py` (measures CPU, memory and disk), and `thresholds.py` and `report.py` (judge and write the results).
"""
