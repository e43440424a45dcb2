"""A service that imports documents for many customers: a FastAPI application and a worker.

Start a cluster with `raftq up --secure`, and set the environment variables that it prints. Then run:

    python -m examples.imports.prepare     # defines the queues, and prints the next two commands with their tokens
    RAFTQ_TOKEN=... raftq worker examples.imports.jobs:worker
    RAFTQ_TOKEN=... uvicorn examples.imports.app:app --port 8080 --timeout-graceful-shutdown 5

Open http://127.0.0.1:8080, and upload a text file. `pytest examples/imports` runs the tests, which need no cluster.
Without `--timeout-graceful-shutdown`, uvicorn does not exit until every import that a browser watches has ended.

An import is a batch with one part for each chunk. The batch counts the parts, stores their results, and can be
cancelled, so the application has no table of its own. The example has no login: a real service must check that an
import belongs to the customer who asks for it.
"""
