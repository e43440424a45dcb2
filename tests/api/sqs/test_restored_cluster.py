"""Sequence numbers in a restored cluster."""

from typing import Any

from raftq.queues.commands import SkipIds
from tests.api.sqs.conftest import Served


def test_sequence_numbers_of_a_fifo_topic_skip_those_of_a_lost_cluster(served: Served, sns: Any) -> None:
    topic = sns.create_topic(Name="orders.fifo", Attributes={"ContentBasedDeduplication": "true"})["TopicArn"]
    before = sns.publish(TopicArn=topic, Message="a", MessageGroupId="g")["SequenceNumber"]
    served.do(lambda: served.node.replica.apply(SkipIds()))
    after = sns.publish(TopicArn=topic, Message="b", MessageGroupId="g")["SequenceNumber"]
    assert (len(after), int(after) - int(before) > 10**18) == (20, True)
