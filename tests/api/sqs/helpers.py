from raftq.api.http import token_format
from raftq.api.sqs import signature
from raftq.queues import commands
from raftq.queues.commands import Grant
from tests.api.sqs.conftest import Served


def request(action, name, invocation=None, attempt=None, **fields):
    headers = {"Content-Type": "application/x-amz-json-1.0", "X-Amz-Target": f"AmazonSQS.{action}"}
    headers |= {"amz-sdk-invocation-id": invocation} if invocation else {}
    headers |= {"amz-sdk-request": f"ttl=20260101T000000Z; attempt={attempt}; max=5"} if attempt else {}
    return {"QueueUrl": f"http://x/000000000000/{name}", **fields}, headers


async def call(client, *arguments, **fields):
    body, headers = request(*arguments, **fields)
    return await client("POST", "/", body, headers=headers)


async def receive(client, name, *arguments):
    return (await call(client, "ReceiveMessage", name, *arguments, VisibilityTimeout=60)).json.get("Messages", [])


async def fill(client, name):
    is_fifo = name.endswith(".fifo")
    await call(client, "CreateQueue", name, QueueName=name, Attributes={"FifoQueue": "true"} if is_fifo else {})
    group = {"MessageGroupId": "g", "MessageDeduplicationId": "1"} if is_fifo else {}
    assert (await call(client, "SendMessage", name, MessageBody="a", **group)).status == 200


FORM = {"Content-Type": "application/x-www-form-urlencoded; charset=utf-8"}


def keys(served: Served, *grants: str, namespace: str = "default", expires_ms: int | None = None) -> tuple[str, str]:
    """Create a token, and return its AWS access key id and secret key."""
    made = token_format.new()
    given = [Grant(*grant.split(":")) for grant in grants]  # type: ignore[arg-type]
    command = commands.CreateToken(made.id, token_format.digest(made.secret), "tests", namespace, given, expires_ms)
    served.do(lambda: served.node.replica.apply(command))
    token = served.do(lambda: served.node.replica.stale().token(made.id))
    assert served.node.secrets is not None
    return made.id, signature.secret_key(served.node.secrets.aws_key, token)
