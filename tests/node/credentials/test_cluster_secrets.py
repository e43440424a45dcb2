"""The secret file in each stage of a rotation, and how a running node reloads it."""

import os
from pathlib import Path
from unittest import mock

import pytest
from structlog.testing import capture_logs

from raftq.node.credentials import cluster_secrets, secret_file
from raftq.node.credentials.cluster_secrets import ClusterSecrets, SecretWatcher
from raftq.node.credentials.secret_file import UnusableFile

OLD = ClusterSecrets("single", (b"o" * 32,))
ADDED = OLD.added(b"n" * 32)


def accepted(watcher: SecretWatcher) -> list[str]:
    assert [secret.fingerprint for secret in watcher.peer.accepted] == list(watcher.state.aws_keys)
    return list(watcher.state.aws_keys)


@pytest.mark.parametrize("secret", [b"a" * 64 + b"\n" + b"b" * 40, bytes(range(200, 256)) + b"\n\0"])
def test_a_secret_of_several_lines_or_any_bytes_is_one_secret_in_every_stage(secret: bytes) -> None:
    single = cluster_secrets.parse(secret + b"\n", Path("secret"))
    assert single.accepted == (secret,)
    added = single.added(b"n" * 32)
    for stage in (single, added, added.switched(), added.switched().retired()):
        assert cluster_secrets.parse(stage.encode(), Path("secret")) == stage


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_rotation_is_read_as_windows_saves_it(encoding: str) -> None:
    data = ADDED.encode().decode().replace("\n", " \r\n").encode(encoding)
    assert cluster_secrets.parse(data, Path("secret")) == ADDED


def test_no_partly_copied_rotation_is_taken_for_a_secret() -> None:
    data = ADDED.encode().strip()
    for length in range(len(data)):
        with pytest.raises(UnusableFile):
            cluster_secrets.parse(data[:length], Path("secret"))


def test_a_node_follows_a_link_that_is_replaced_as_in_kubernetes(tmp_path: Path) -> None:
    link = tmp_path / "secret"
    secret_file.write(tmp_path / "first", OLD.encode())
    link.symlink_to(tmp_path / "first")
    watcher = SecretWatcher(link, None)
    for stage in (ADDED, ADDED.switched(), ADDED.switched().retired()):
        secret_file.write(tmp_path / stage.stage, stage.encode())
        link.unlink()
        link.symlink_to(tmp_path / stage.stage)
        watcher.poll()
        assert (watcher.state.stage, accepted(watcher)) == (stage.stage, stage.fingerprints)
        assert accepted(SecretWatcher(link, None)) == stage.fingerprints


@pytest.mark.parametrize(
    ("content", "words"), [(b"", "holds 0 bytes"), (ADDED.encode()[:-9], "incomplete"), (b"n" * 32, "has none of")]
)
def test_a_node_keeps_its_secret_while_the_file_is_unusable(tmp_path: Path, content: bytes, words: str) -> None:
    file = tmp_path / "secret"
    secret_file.write(file, OLD.encode())
    watcher = SecretWatcher(file, None)
    file.write_bytes(content)
    with capture_logs() as logs:
        watcher.poll()
        watcher.poll()
    assert [line["reason"] for line in logs] == [watcher.state.problem]
    assert words in watcher.state.problem
    assert accepted(watcher) == OLD.fingerprints
    file.write_bytes(OLD.encode())
    watcher.poll()
    assert not watcher.state.problem


def test_a_node_does_not_reopen_a_named_pipe_which_would_block_it(tmp_path: Path) -> None:
    file = tmp_path / "secret"
    os.mkfifo(file, 0o600)
    with mock.patch.object(secret_file, "read", return_value=OLD.encode()) as read:
        watcher = SecretWatcher(file, None)
        watcher.poll()
    assert (read.call_count, watcher.state.problem) == (1, "")
