"""The archive files of a node. `archive.Archive` takes the records of `queues.archive`, and answers queries.

`segment` is the format of one file, `store` keeps the files within their budgets, and `scan` reads them for a query.
"""
