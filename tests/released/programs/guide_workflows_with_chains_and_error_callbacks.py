import asyncio
import logging

from raftq import Rejected, Worker

logging.disable()  # hide the log of the failure that this example causes
worker = Worker("http://127.0.0.1:7701")


@worker.handler("cards", dead_letter_queue="cards.dead")
def charge(order: int) -> str:
    if order == 8:
        raise Rejected("the card is declined")
    return f"receipt {order}"


@worker.handler("shipments")
def ship(receipt: str) -> None:
    print("shipped with", receipt)


@worker.handler("apologies")
def apologize(order: int) -> None:
    print("sorry about order", order)


for order in (7, 8):
    on_failure = apologize.message(order, when="failed")
    charge.enqueue(order, then=[ship.with_result(), on_failure])
    asyncio.run(worker.run(until_empty=True))
