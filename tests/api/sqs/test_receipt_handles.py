"""A receipt handle acts only on the message that it was issued for."""

from typing import Any

import pytest
from botocore.exceptions import ClientError

from tests.api.routes.messages.helpers import swap_leased_messages
from tests.api.sqs.conftest import Served


def test_a_handle_does_not_delete_or_return_another_message_of_its_lease_id(served: Served, sqs: Any) -> None:
    url = sqs.create_queue(QueueName="jobs")["QueueUrl"]
    sqs.send_message_batch(QueueUrl=url, Entries=[{"Id": body, "MessageBody": body} for body in "ab"])
    first, _ = (sqs.receive_message(QueueUrl=url)["Messages"][0]["ReceiptHandle"] for _ in range(2))
    served.do(lambda: swap_leased_messages(served.node.replica))
    with pytest.raises(ClientError, match="MessageNotInflight"):
        sqs.change_message_visibility(QueueUrl=url, ReceiptHandle=first, VisibilityTimeout=0)
    sqs.delete_message(QueueUrl=url, ReceiptHandle=first)
    assert served.do(lambda: served.node.replica.stale().queue("default/jobs").leased) == 2  # type: ignore[union-attr]
