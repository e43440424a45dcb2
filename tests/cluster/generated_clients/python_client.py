"""Uses the package that openapi-python-client generates."""

import json
import sys

from raftq_client import AuthenticatedClient
from raftq_client.api.leases import leases_lease
from raftq_client.api.messages import messages_enqueue
from raftq_client.api.settlements import settlements_ack
from raftq_client.models import AckGiven, Enqueued, EnqueueGiven, Leased, LeaseGiven, Settled

with AuthenticatedClient(base_url=sys.argv[1], token=sys.argv[2]) as client:
    enqueued = messages_enqueue.sync("jobs", client=client, body=EnqueueGiven(body={"to": "ada"}))
    assert isinstance(enqueued, Enqueued), enqueued
    leased = leases_lease.sync("jobs", client=client, body=LeaseGiven(wait_seconds=5))
    assert isinstance(leased, Leased), leased
    [message] = leased.messages
    acked = settlements_ack.sync("jobs", client=client, body=AckGiven(receipts=[message.receipt]))
    assert isinstance(acked, Settled), acked
    refused = leases_lease.sync("missing", client=client, body=LeaseGiven())
    assert refused is not None
    assert refused.to_dict()["status"] == 404
print(json.dumps([message.body, acked.results[0].status]))
