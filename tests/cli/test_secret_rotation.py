"""`raftq secret add`, `switch` and `retire` refuse a step that comes too early, and leave the file as it was."""

from pathlib import Path

import pytest

from raftq.api.monitoring import secret_status
from raftq.api.request.peer_client import PeerResponses
from raftq.node.credentials import cluster_secrets, secret_file
from raftq.node.credentials.cluster_secrets import ClusterSecrets, SecretWatcher
from raftq.node.exit_codes import Exit
from tests.cli.conftest import Raftq

OLD = ClusterSecrets("single", (b"o" * 32,))
ADDED = OLD.added(b"n" * 32)
SWITCHED = ADDED.switched()
NEW = SWITCHED.retired()


def prepare(raftq: Raftq, file: ClusterSecrets, loaded: ClusterSecrets) -> Path:
    secret_file.write(raftq.folder / "secret", file.encode())
    secret_file.write(raftq.folder / "loaded", loaded.encode())
    raftq.node.secrets = SecretWatcher(raftq.folder / "loaded", None).state
    return raftq.folder / "secret"


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("file", "loaded", "command", "words"),
    [
        (OLD, OLD, "switch", "next step is raftq secret add"),
        (ADDED, ADDED, "add", "next step is raftq secret switch"),
        (ADDED, ADDED, "retire", "next step is raftq secret switch"),
        (ADDED, OLD, "switch", "n1: copy secret"),
        (ADDED, OLD.added(b"x" * 32), "switch", "n1: copy secret"),
        (SWITCHED, ADDED, "retire", "n1: copy secret"),
        (SWITCHED, OLD, "retire", "n1: copy secret"),
        (NEW, SWITCHED, "add", "n1: copy secret"),
        (OLD, ADDED, "add", "n1: already at a later step"),
        (OLD, SWITCHED, "add", "n1: already at a later step"),
        (ADDED, SWITCHED, "switch", "n1: already at a later step"),
        (SWITCHED, NEW, "retire", "n1: already at a later step"),
        (OLD, NEW, "add", "n1: no secret in common"),
    ],
)
async def test_a_step_in_the_wrong_order_changes_nothing(
    raftq: Raftq, file: ClusterSecrets, loaded: ClusterSecrets, command: str, words: str
) -> None:
    path = prepare(raftq, file, loaded)
    ended = await raftq("secret", command, "secret")
    assert ended.code == (Exit.FILE_REFUSED if file == loaded else Exit.REFUSED)
    assert words in ended.error
    assert cluster_secrets.read(path) == file
    assert (await raftq("secret", "status", "secret")).code == (0 if file == loaded else Exit.REFUSED)


async def test_a_silent_node_blocks_a_step_unless_it_is_forced(raftq: Raftq, monkeypatch: pytest.MonkeyPatch) -> None:
    async def silent(*_request: object, **_options: object) -> PeerResponses:
        return PeerResponses([], ["n2"])

    monkeypatch.setattr(secret_status, "query_peers", silent)
    path = prepare(raftq, ADDED, ADDED)
    assert "n2: no response" in (await raftq("secret", "switch", "secret")).error
    assert (await raftq("secret", "switch", "secret", "--force")).code == 0
    assert cluster_secrets.read(path) == SWITCHED


@pytest.mark.parametrize(
    "start", [b"-----BEGIN PRIVATE KEY-----\n", b'{"id":"', b"export RAFTQ_URL=", b"#\nnode_id = "]
)
async def test_a_forced_rotation_does_not_destroy_another_file(raftq: Raftq, start: bytes) -> None:
    secret_file.write(raftq.folder / "other", start + b"x" * 40)
    assert "does not look like a cluster secret" in (await raftq("secret", "add", "other", "--force")).error
    assert (raftq.folder / "other").read_bytes() == start + b"x" * 40
    prepare(raftq, OLD, OLD)
    assert (await raftq("secret", "add", "secret", "--force")).code == 0


async def test_retire_names_only_some_of_many_tokens_with_old_keys(
    raftq: Raftq, monkeypatch: pytest.MonkeyPatch
) -> None:
    keys = [secret_status.OldAwsKey(f"{number:012x}", "shop", 1.0) for number in range(10_000)]
    node = secret_status.NodeSecrets("n1", "switched", SWITCHED.fingerprints, "", keys)
    monkeypatch.setattr(secret_status, "describe", lambda _shared: node)
    prepare(raftq, SWITCHED, SWITCHED)
    error = (await raftq("secret", "retire", "secret")).error
    assert (error.count("(shop)"), "9,995 more" in error) == (5, True)
