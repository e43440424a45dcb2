"""Enqueues numbered messages until standard input closes. Prints the number, the time and the outcome of each."""

import select
import sys
import time

from raftq import Client
from raftq.client.errors import OutcomeUnknown, Refused, Unavailable

with Client() as client:
    queue, number = client.queue("orders.paid"), int(sys.argv[1])
    while not select.select([sys.stdin], [], [], 0.05)[0]:
        try:
            queue.enqueue(str(number))
            outcome = "ok"
        except (OutcomeUnknown, Refused, Unavailable) as error:
            outcome = type(error).__name__
        sys.stdout.write(f"{number} {time.time()} {outcome}\n")
        sys.stdout.flush()
        number += 1
