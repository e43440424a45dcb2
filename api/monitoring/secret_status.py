"""Reports which cluster secrets each node has loaded, so that an operator can tell when a rotation may go on."""

import time

import msgspec

from raftq.api.http.response_schemas import ResponseStruct
from raftq.api.http.responses import Response
from raftq.api.request import grants
from raftq.api.request.context import RequestContext
from raftq.api.request.peer_client import query_peers
from raftq.api.request.shared_state import SharedState

PEER_CALL = "secrets"
#: A rotation needs every standby's response. The first request opens two connections, which takes ten round trips.
_STANDBY_TIMEOUT_SECONDS = 5.0


class OldAwsKey(ResponseStruct, forbid_unknown_fields=False):
    """A token with whose old AWS keys a client has signed a request during the rotation."""

    token: str
    name: str
    #: Time since the last such request to this node.
    seconds_ago: float


class NodeSecrets(ResponseStruct, forbid_unknown_fields=False):
    """The cluster secrets that a node has loaded. Nodes send it to each other, so later versions may add fields."""

    node: str
    #: `none` without a secret, and `single` with one. During a rotation, the node accepts two secrets: its stage is
    #: `added` while it uses the old secret itself, and `switched` once it uses the new one.
    stage: str
    #: Fingerprints of the secrets that the node accepts. It uses the first.
    fingerprints: list[str]
    #: Why the node has not loaded the current content of its secret file. Empty if it has.
    problem: str
    #: The tokens whose clients have still used their old AWS keys during the rotation, each with `token`, `name` and
    #: `seconds_ago`.
    old_aws_keys: list[OldAwsKey]


class SecretStatus(ResponseStruct):
    nodes: list[NodeSecrets]
    #: Members that did not respond, or whose version cannot rotate the secret.
    silent_nodes: list[str]


async def read_secrets(ctx: RequestContext) -> Response:
    """GET /v1/cluster/secrets: Read which cluster secrets each node has loaded, as fingerprints."""
    responses = await query_peers(ctx.node, PEER_CALL, b"", standby_seconds=_STANDBY_TIMEOUT_SECONDS)
    nodes = [describe(ctx.shared), *(msgspec.msgpack.decode(data, type=NodeSecrets) for data in responses.payloads)]
    return ctx.respond(SecretStatus(sorted(nodes, key=lambda node: node.node), sorted(responses.silent)))


def describe(shared: SharedState) -> NodeSecrets:
    node = shared.node
    node_id = node.replica.status().node_id
    secrets = node.secrets
    if secrets is None:
        return NodeSecrets(node_id, "none", [], "", [])
    view = node.replica.stale()
    now = time.monotonic()
    old_keys = [
        OldAwsKey(token.id, token.name, round(now - used_at, 1))
        for token_id, used_at in shared.old_aws_key_uses.get(secrets.old_fingerprint or "", {}).items()
        if (token := view.token(token_id)) is not None and not grants.has_expired(node, token)
    ]
    return NodeSecrets(node_id, secrets.stage, list(secrets.aws_keys), secrets.problem, old_keys)
