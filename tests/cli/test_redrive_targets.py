"""A redrive to another queue, with a token that covers only some of the queues."""

# ruff: noqa: F811 - imported fixtures

import pytest

from raftq import NewMessage
from raftq.api.http import token_format
from raftq.node.exit_codes import Exit
from tests.api.archive.conftest import cluster  # noqa: F401 - a fixture
from tests.api.conftest import serve  # noqa: F401 - a fixture
from tests.api.token_helpers import made
from tests.cli.repairs_helpers import site  # noqa: F401 - a fixture


@pytest.mark.parametrize(
    ("grants", "code"),
    [(("admin:jobs", "read:jobs"), Exit.USAGE), (("admin:jobs.dead", "read:jobs.dead"), 0), (("admin:jobs.dead",), 0)],
)
async def test_a_narrow_token_moves_dead_letters_but_no_live_jobs_by_mistake(site, tmp_path, grants, code):
    await site.client.define_queue("spare")
    await site.client.enqueue("jobs", [NewMessage(body=body) for body in ("dead", "live")])
    await site.client.reject("jobs", [message.receipt for message in await site.client.lease("jobs")])

    token_file = tmp_path / "token"
    token_file.touch(0o600)
    token_file.write_text(token_format.text(made(site.cluster.client, *grants, "produce:spare")))
    site.raftq.node.tokens_required = True

    queue = grants[0].partition(":")[2]
    ended = await site.raftq("queues", "redrive", queue, "--to=spare", "--no-wait", f"--token-file={token_file}")
    assert (ended.code, "add --live" in ended.error) == (code, code == Exit.USAGE)
