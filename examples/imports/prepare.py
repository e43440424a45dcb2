"""Defines the queues, and creates one token for the web server and one for the worker. Needs an admin token."""

from examples.imports.jobs import CALL_SIZE, CHUNKS, DEAD, DOCUMENTS
from raftq import Client, Grant

#: The pattern matches the queues and the batches. The web server has no `consume`, so it cannot lease or ack.
WEB_GRANTS = [Grant(scope="produce", names="import*"), Grant(scope="cancel", names="import-*")]
WORKER_GRANTS = [Grant(scope="consume", names="import*")]


def define_queues(client: Client) -> None:
    # The worker's token lacks `admin`, so the worker waits until the queue has the settings that `embed` declares.
    client.queue(CHUNKS).define(fair=True, max_leased_per_group=CALL_SIZE, dead_letter_queue=DEAD)
    client.queue(DOCUMENTS).define(dead_letter_queue=DEAD)


def main() -> None:
    with Client() as client:
        define_queues(client)
        worker = client.create_token("import-worker", WORKER_GRANTS)
        web = client.create_token("import-web", WEB_GRANTS)
    print(f"RAFTQ_TOKEN={worker.token} raftq worker examples.imports.jobs:worker")
    print(f"RAFTQ_TOKEN={web.token} uvicorn examples.imports.app:app --port 8080 --timeout-graceful-shutdown 5")


if __name__ == "__main__":
    main()
