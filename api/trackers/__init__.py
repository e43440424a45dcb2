"""Records what a node observes, for the statistics and `raftq why`. None of it is replicated.

Start with `consumer_records.py` and `producer_records.py`. `monitoring_file.py` saves such records across a restart.
"""
