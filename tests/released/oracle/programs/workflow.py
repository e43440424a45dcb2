"""Chains and batches on a real worker."""

import raftq
from tests.released.oracle.program import program


class Shop:
    """Order 8 is declined, and order 9 fails once."""

    def __init__(self, run):
        self.worker = run.worker()

        @self.worker.task(result_seconds=600)
        def charge(order: int) -> str:
            run.seen.ran(f"charge {order}")
            if order == 8:
                raise raftq.Rejected("the card is declined")
            if order == 9 and not raftq.current_delivery().failures:
                raise ConnectionError("the bank is down")
            return f"receipt {order}"

        @self.worker.task
        async def ship(receipt: str) -> dict:
            run.seen.ran("ship")
            return {"receipt": receipt}

        @self.worker.task
        def notify(news: object) -> None:
            run.seen.arrived("notified", news)

        self.charge = charge
        self.ship = ship
        self.notify = notify


def order(run, number, *, has_callback):
    shop = Shop(run)
    steps = [shop.ship.using(then=shop.notify.with_result()).with_result()]
    if has_callback:
        steps.append(shop.notify.using(when="failed").message("sorry"))
    job = shop.charge.using(then=steps).enqueue(number)

    run.work(shop.worker)
    with run.seen.catching("result"):
        run.seen.arrived("result", job.result())


@program
def chain(run):
    order(run, 7, has_callback=True)


@program
def chain_with_a_retry(run):
    order(run, 9, has_callback=True)


@program
def chain_with_an_error_callback(run):
    order(run, 8, has_callback=True)


@program
def chain_with_a_dead_letter(run):
    order(run, 8, has_callback=False)


@program
def batch(run):
    shop = Shop(run)
    with run.client.batch(run.queue("orders"), then=shop.notify.message("all are charged")) as orders:
        for number in (6, 7, 9):
            shop.charge.using(batch=orders).enqueue(number)

    run.work(shop.worker)
    run.seen.arrived("results", orders.results())


@program
def checkpoint_before_a_retry(run):
    worker = run.worker()

    def charge():
        run.seen.ran("charge")
        return "receipt"

    @worker.task
    def buy():
        run.seen.arrived("receipt", raftq.checkpoint("charge", charge))
        if not raftq.current_delivery().failures:
            raise ConnectionError("the mail server is down")

    buy.enqueue()
    run.work(worker)
