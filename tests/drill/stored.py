"""Prints the number of each message of load.py that the cluster has."""

import sys

from raftq import Client

with Client() as client:
    cursor = None
    while True:
        page = client.peek("orders.paid", cursor=cursor)
        sys.stdout.writelines(f"{message.body}\n" for message in page.messages)
        if (cursor := page.cursor) is None:
            break
