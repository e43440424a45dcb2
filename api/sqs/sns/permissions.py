"""The SNS operations AddPermission and RemovePermission.

Permissions are stored in the topic's policy, but have no effect: raftq's tokens control access.
"""

from typing import Any, Final

import msgspec

from raftq.api.http import identifiers
from raftq.api.sqs import aws_identifiers
from raftq.api.sqs.errors import invalid_parameter
from raftq.api.sqs.request import SqsRequest
from raftq.api.sqs.shapes import Input
from raftq.api.sqs.sns import topic_metadata
from raftq.api.sqs.sns.arns import resolve_topic
from raftq.queues.commands import TopicKey

_ACTIONS: Final = (
    *("GetTopicAttributes", "SetTopicAttributes", "AddPermission", "RemovePermission", "DeleteTopic", "Subscribe"),
    *("ListSubscriptionsByTopic", "Publish"),
)


class AddPermissionInput(Input):
    TopicArn: str
    Label: str
    AWSAccountId: list[str]
    ActionName: list[str]


class RemovePermissionInput(Input):
    TopicArn: str
    Label: str


def default_policy(region: str, name: str) -> dict[str, Any]:
    account = aws_identifiers.account_of(identifiers.namespace())
    statement = {
        "Sid": "__default_statement_ID",
        "Effect": "Allow",
        "Principal": {"AWS": "*"},
        "Action": [f"SNS:{action}" for action in _ACTIONS],
        "Resource": aws_identifiers.topic_arn(region, name),
        "Condition": {"StringEquals": {"AWS:SourceOwner": account}},
    }
    return {"Version": "2008-10-17", "Id": "__default_policy_ID", "Statement": [statement]}


async def _read_policy(request: SqsRequest, key: TopicKey) -> dict[str, Any]:
    """Return the topic's policy, with `Statement` normalized to a list. Raises SqsError."""
    text = (await topic_metadata.read(request, key)).get("Policy")
    policy = msgspec.json.decode(text) if text else default_policy(request.region, identifiers.queue_name(key))
    statements = policy.get("Statement", [])
    policy["Statement"] = statements if isinstance(statements, list) else [statements]
    return dict(policy)


async def add_permission(request: SqsRequest, params: AddPermissionInput) -> None:
    key = resolve_topic(request, params.TopicArn, "admin")
    policy = await _read_policy(request, key)
    if any(existing.get("Sid") == params.Label for existing in policy["Statement"]):
        raise invalid_parameter("Statement already exists")
    if not params.ActionName or not all(action in (*_ACTIONS, "*") for action in params.ActionName):
        raise invalid_parameter("Policy statement action out of service scope!")
    actions = [f"SNS:{action}" for action in params.ActionName]
    accounts = [f"arn:aws:iam::{account}:root" for account in params.AWSAccountId]
    statement = {
        "Sid": params.Label,
        "Effect": "Allow",
        "Principal": {"AWS": accounts[0] if len(accounts) == 1 else accounts},
        "Action": actions[0] if len(actions) == 1 else actions,
        "Resource": aws_identifiers.topic_arn(request.region, identifiers.queue_name(key)),
    }
    policy["Statement"].append(statement)
    await topic_metadata.change(request, key, {"Policy": msgspec.json.encode(policy).decode()})


async def remove_permission(request: SqsRequest, params: RemovePermissionInput) -> None:
    key = resolve_topic(request, params.TopicArn, "admin")
    policy = await _read_policy(request, key)
    policy["Statement"] = [existing for existing in policy["Statement"] if existing.get("Sid") != params.Label]
    await topic_metadata.change(request, key, {"Policy": msgspec.json.encode(policy).decode()})
