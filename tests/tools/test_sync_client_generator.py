"""The generated blocking client, `client/sync.py`, is complete and up to date."""

import pytest

from raftq.client.client import AsyncClient
from raftq.client.sync import Client
from tools import sync_client_generator as generator

pytestmark = pytest.mark.generated


def test_the_generated_file_is_up_to_date() -> None:
    assert generator.FILE.read_text(encoding="utf-8") == generator.source(), "run make docs"


def test_the_sync_client_has_every_operation() -> None:
    def public(kind: type) -> set[str]:
        return {name for name in dir(kind) if not name.startswith("_") and name not in generator.INTERNAL}

    assert public(AsyncClient) == public(Client)
