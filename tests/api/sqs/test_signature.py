"""Tokens and AWS's signatures: as botocore makes them."""

from collections.abc import Iterator
from typing import Any

import pytest
import urllib3
from botocore.auth import SigV4Auth, SigV4QueryAuth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from raftq.queues import commands
from tests.api.sqs.conftest import Served
from tests.api.sqs.helpers import keys
from tests.api.sqs.sending_and_receiving_helpers import refused

ALL = ("produce:*", "consume:*", "admin:*")


@pytest.fixture
def guarded(served: Served) -> Iterator[Served]:
    """A node that requires tokens."""
    served.node.tokens_required = True
    return served


def test_a_signed_request_may_do_what_its_token_may(guarded: Served) -> None:
    admin, worker = guarded.client(keys=keys(guarded, *ALL)), guarded.client(keys=keys(guarded, "consume:jobs"))
    queue = admin.create_queue(QueueName="jobs")["QueueUrl"]
    admin.create_queue(QueueName="other")
    admin.send_message(QueueUrl=queue, MessageBody="é" * 1000)
    assert len(worker.receive_message(QueueUrl=queue)["Messages"]) == 1
    assert worker.list_queues()["QueueUrls"] == [queue]
    assert refused(worker.send_message, QueueUrl=queue, MessageBody="a") == "AccessDenied"
    assert refused(worker.delete_queue, QueueUrl=queue) == "AccessDenied"
    assert refused(worker.get_queue_url, QueueName="other") == "AccessDenied"


def test_a_token_of_a_namespace_has_an_account_of_its_own(guarded: Served) -> None:
    shop, both = (
        guarded.client(keys=keys(guarded, *ALL, namespace="shop")),
        guarded.client(keys=keys(guarded, *ALL, namespace="*")),
    )
    queue = shop.create_queue(QueueName="jobs")["QueueUrl"]
    assert queue.endswith("/shop/jobs")
    both.send_message(QueueUrl=queue, MessageBody="a")
    assert "QueueUrls" not in both.list_queues()
    assert refused(shop.purge_queue, QueueUrl=f"{guarded.url}/000000000000/jobs") == "AccessDenied"


@pytest.mark.sweep
def test_who_has_no_valid_key_is_refused(guarded: Served) -> None:
    key, secret = keys(guarded, *ALL)
    cases: dict[str, Any] = {
        "SignatureDoesNotMatch": (key, secret + "x"),
        "InvalidClientTokenId": ("0" * 12, secret),
    }
    for code, given in cases.items():
        assert refused(guarded.client(keys=given).list_queues) == code
    old = guarded.client(keys=keys(guarded, *ALL, expires_ms=guarded.node.replica.clock_ms + 1000))
    old.list_queues()
    guarded.node.replica.clock_ms += 2000
    assert refused(old.list_queues) == "InvalidClientTokenId"
    guarded.do(lambda: guarded.node.replica.apply(commands.RevokeToken(key)))
    assert refused(guarded.client(keys=(key, secret)).list_queues) == "InvalidClientTokenId"
    unsigned = urllib3.request("POST", guarded.url, headers={"X-Amz-Target": "AmazonSQS.ListQueues"})
    assert unsigned.headers["x-amzn-query-error"] == "MissingAuthenticationToken;Sender"
    guarded.node.secrets = None
    assert refused(guarded.client(keys=(key, secret)).list_queues) == "InvalidClientTokenId"


def test_a_signature_is_of_now(guarded: Served) -> None:
    client = guarded.client(keys=keys(guarded, *ALL))
    guarded.node.replica.clock_ms += 16 * 60_000
    assert refused(client.list_queues) == "SignatureDoesNotMatch"


def test_a_signature_is_compared_with_the_clocks_and_not_with_cluster_time(guarded: Served) -> None:
    replica = guarded.node.replica
    replica.clocks_were_ahead_ms = 3_600_000
    replica.clock_ms += 3_600_000
    assert guarded.client(keys=keys(guarded, *ALL)).list_queues()["ResponseMetadata"]["HTTPStatusCode"] == 200


def signed(url: str, given: tuple[str, str], kind: type[SigV4Auth] = SigV4QueryAuth, **options: int) -> Any:
    """Return a GET that botocore has signed, in its URL or its headers."""
    request = AWSRequest("GET", url)
    kind(Credentials(*given), "sqs", "eu-west-1", **options).add_auth(request)
    return request.prepare()


@pytest.mark.parametrize("path", ["000000000000/jobs?", "?QueueUrl=jobs&"])  # older boto3 signs the second
def test_a_presigned_url_works_until_it_expires(guarded: Served, path: str) -> None:
    guarded.client(keys=keys(guarded, *ALL)).create_queue(QueueName="jobs")
    url = f"{guarded.url}/{path}Action=SendMessage&MessageBody=a%20b%2Fc"
    presigned = signed(url, keys(guarded, "produce:jobs"), expires=60).url
    assert urllib3.request("GET", presigned).status == 200
    assert urllib3.request("GET", presigned.replace("a%20b", "a%20c")).status == 403
    guarded.node.replica.clock_ms += 600_000  # this clock stands still, and the URL was signed later
    assert urllib3.request("GET", presigned).status == 403


@pytest.mark.parametrize("tokens_required", [True, False])
def test_a_get_is_signed(served: Served, tokens_required: bool) -> None:
    served.client().create_queue(QueueName="jobs")
    given = keys(served, *ALL) if tokens_required else ("any", "any")
    served.node.tokens_required = tokens_required
    names = "&".join(f"AttributeName.{at}=QueueArn" for at in range(1, 11))  # `.10` is signed after `.1`
    url = f"{served.url}/000000000000/jobs?Action=GetQueueAttributes&{names}"
    assert urllib3.request("GET", url).status == 403
    assert urllib3.request("GET", signed(url, given, expires=60).url).status == 200
    in_headers = signed(url, given, SigV4Auth)
    assert urllib3.request("GET", url, headers=dict(in_headers.headers)).status == 200


def test_a_page_of_another_site_cannot_change_queues_without_tokens(served: Served) -> None:
    sqs = served.client()
    queue = sqs.create_queue(QueueName="jobs")["QueueUrl"]
    made_up = signed(f"{queue}?Action=DeleteQueue", ("any", "any"), expires=60).url
    followed = {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "navigate"}
    for headers in (followed, {"User-Agent": "Mozilla/5.0 (X11; Linux x86_64)"}):  # the second over plain HTTP
        assert urllib3.request("GET", made_up, headers=headers).status == 403
    assert sqs.list_queues()["QueueUrls"] == [queue]
    assert urllib3.request("GET", made_up).status == 200


@pytest.mark.sweep
@pytest.mark.parametrize("scope", ["produce", "consume"])
def test_each_operation_on_messages_needs_exactly_its_scope(guarded: Served, scope: str) -> None:
    admin, client = guarded.client(keys=keys(guarded, *ALL)), guarded.client(keys=keys(guarded, f"{scope}:jobs"))
    queue = admin.create_queue(QueueName="jobs")["QueueUrl"]
    admin.send_message(QueueUrl=queue, MessageBody="a")
    handle = {"ReceiptHandle": admin.receive_message(QueueUrl=queue)["Messages"][0]["ReceiptHandle"]}
    calls = [("receive_message", {})]
    for name, fields in (
        ("send_message", {"MessageBody": "a"}),
        ("change_message_visibility", handle | {"VisibilityTimeout": 60}),
        ("delete_message", handle),
    ):
        calls += [(name, fields), (f"{name}_batch", {"Entries": [{"Id": "a", **fields}]})]
    for name, fields in calls:
        if name.startswith("send") == (scope == "produce"):
            assert "Failed" not in getattr(client, name)(QueueUrl=queue, **fields)
        else:
            assert refused(getattr(client, name), QueueUrl=queue, **fields) == "AccessDenied"
