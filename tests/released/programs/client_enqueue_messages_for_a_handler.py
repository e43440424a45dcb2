import asyncio

from raftq import Worker

worker = Worker("http://127.0.0.1:7701", concurrency=1)


@worker.handler("labels")
def print_label(name: str) -> None:
    print("label for", name)


print_label.enqueue("ada")
print_label.enqueue_many(["bob", print_label.message("eve", priority=9)])
asyncio.run(worker.run(until_empty=True))
