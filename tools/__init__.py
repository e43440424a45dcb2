"""Code generators for developers of raftq. `make docs` runs them from the root of a checkout. They are not installed.

`sync_client_generator.py` writes `client/sync.py`. `docs_tables.py` and `command_table.py` write the reference tables
of the manual. The tests in `tests/tools/` fail if a generated file is out of date. `folded_statements.py` is a
style check of `make check`.
"""
