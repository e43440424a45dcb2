import asyncio
import logging
import secrets

from raftq import SyncDelivery, Worker, checkpoint

logging.disable()  # hide the log of the failure that this example causes
worker = Worker()


def charge_card(order: int, idempotency_key: str) -> str:
    print("charging order", order)  # pass the key to your payment provider
    return "charge-1"


@worker.handler("sales", backoff_seconds=0.1, dead_letter_queue="sales.dead")
def fulfil(order: int, delivery: SyncDelivery) -> None:
    key = checkpoint("key", secrets.token_hex)
    charge = checkpoint("charge", charge_card, order, idempotency_key=key)
    if delivery.failures == 0:
        print("the mail server is down")
        raise ConnectionError
    print("sent the receipt for", charge)
    worker.stop()


fulfil.enqueue(7)
asyncio.run(worker.run())
