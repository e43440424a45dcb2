"""`make bench NAME=durable`: raftq against PGQueuer and Procrastinate, which store their jobs in PostgreSQL.

Start with `comparison.py`, which runs the rounds and writes the table. `loads.py` measures one system, and
`programs.py` has each system's application and settings. `job_starts.py` records which jobs ran, and `postgres.py`
runs the database.
"""
