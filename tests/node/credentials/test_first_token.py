"""Which changes of `first_token_file` a running node passes to the cluster."""

import asyncio
import os
from contextlib import suppress
from pathlib import Path
from unittest import mock

import pytest
from structlog.testing import capture_logs

from raftq.node.credentials import first_token
from raftq.node.credentials.first_token import FirstTokens
from raftq.replication.replica import ChangeRefused


async def checked_ids(path: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Return the tokens that a node looks for in its first two checks. It started with the token "initial"."""
    monkeypatch.setattr(first_token, "POLL_SECONDS", 0)
    node = mock.Mock()
    had_first_token = node.replica.stale().had_first_token
    had_first_token.side_effect = [True, asyncio.CancelledError]
    with suppress(asyncio.CancelledError):
        await FirstTokens(node, mock.Mock()).watch(path, mock.Mock(id="initial"))
    return [call.args[0] for call in had_first_token.call_args_list]


async def test_a_new_token_is_ignored_while_every_user_can_write_its_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "first-token.json"
    file.write_bytes(first_token.generate()[1])
    file.chmod(0o666)
    with capture_logs() as logs:
        assert await checked_ids(file, monkeypatch) == ["initial", "initial"]
    assert "chmod o-w" in logs[0]["reason"]
    file.chmod(0o644)
    assert await checked_ids(file, monkeypatch) == ["initial", first_token.read(file).id]


async def test_a_node_does_not_reopen_a_named_pipe_which_would_block_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    os.mkfifo(tmp_path / "pipe", 0o600)
    monkeypatch.setattr(first_token, "read", mock.Mock(side_effect=AssertionError))
    assert await checked_ids(tmp_path / "pipe", monkeypatch) == ["initial", "initial"]


@pytest.mark.parametrize("is_refused", [False, True])
async def test_a_token_is_pending_until_the_cluster_has_created_or_refused_it(tmp_path: Path, is_refused: bool) -> None:
    file = tmp_path / "first-token.json"
    file.write_bytes(first_token.generate()[1])
    token, node = first_token.read(file), mock.Mock()
    node.leads.return_value = False
    node.replica.status().node_id = "n1"
    node.replica.stale().had_first_token.return_value = False
    node.replica.call_peer = mock.AsyncMock(side_effect=ChangeRefused("too many") if is_refused else None)
    tokens = FirstTokens(node, mock.Mock())
    watching = asyncio.create_task(tokens.watch(file, token))
    await asyncio.sleep(0)
    watching.cancel()
    assert tokens.is_pending(token.id, token.digest) is not is_refused
    assert not tokens.is_pending(token.id, bytes(32))
    node.replica.stale().had_first_token.return_value = True
    assert not tokens.is_pending(token.id, token.digest)
