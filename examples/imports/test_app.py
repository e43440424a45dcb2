"""Tests of the import service. `pytest examples/imports` runs them, and only the last one starts a node."""

import asyncio
import json
import subprocess
import sys
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from fastapi.testclient import TestClient

from examples.imports import embeddings
from examples.imports.app import CHUNK_CHARACTERS, app
from examples.imports.jobs import worker
from examples.imports.prepare import WEB_GRANTS, WORKER_GRANTS, define_queues
from raftq import Client, Forbidden
from raftq.testing import Recorder, Server


@pytest.fixture
def vectors(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The folder to which the worker writes. The API responds at once."""
    monkeypatch.setenv("VECTORS", str(tmp_path))
    monkeypatch.setattr(embeddings, "LATENCY_SECONDS", 0)
    monkeypatch.setattr(embeddings, "_usage", {})
    return tmp_path


@pytest.fixture
def web(raftq_recorder: Recorder, vectors: Path) -> Iterator[TestClient]:  # noqa: ARG001 - both must be active
    with Client() as client:
        define_queues(client)
    with TestClient(app) as web:
        yield web


def upload(web: TestClient, customer: str, chunks: int) -> str:
    text = " ".join(str(number).ljust(CHUNK_CHARACTERS, "x") for number in range(chunks))
    response = web.post("/imports", params={"customer": customer}, content=text)
    assert response.status_code == 202
    return str(response.json()["id"])


def last_event(web: TestClient, import_id: str) -> Any:
    """Read the stream of events to its end."""
    return json.loads(web.get(f"/imports/events?id={import_id}").text.split("data: ")[-1])


@pytest.mark.usefixtures("vectors")
def test_one_stream_reports_all_imports_of_a_page(web: TestClient, raftq_recorder: Recorder) -> None:
    ids = [upload(web, "acme", 1) for _ in range(7)]
    raftq_recorder.work(worker)
    stream = web.get("/imports/events", params={"id": ids}).text
    assert all(f'event: {import_id}\ndata: {{"state": "done"' in stream for import_id in ids)


def test_a_document_is_embedded_and_stored(web: TestClient, raftq_recorder: Recorder, vectors: Path) -> None:
    import_id = upload(web, "acme", 60)
    raftq_recorder.work(worker)
    assert last_event(web, import_id) == {"state": "done", "chunks": 60, "embedded": 60}
    assert len(json.loads((vectors / f"import-{import_id}.json").read_text())) == 60


def test_only_the_throttled_customer_waits(
    web: TestClient, raftq_recorder: Recorder, monkeypatch: pytest.MonkeyPatch
) -> None:
    create = embeddings.create
    refusals = list[str]()

    async def throttle_acme_once(customer: str, texts: list[str]) -> list[list[float]]:
        if customer == "acme" and not refusals:
            refusals.append(customer)
            raise embeddings.TooManyRequests(60)
        return await create(customer, texts)

    monkeypatch.setattr(embeddings, "create", throttle_acme_once)
    acme = upload(web, "acme", 60)
    bob = upload(web, "bob", 60)
    raftq_recorder.work(worker, seconds=59)
    assert last_event(web, bob)["state"] == "done"
    with Client() as client:
        assert client.batch(f"import-{acme}").wait(0).acked == 0
    raftq_recorder.work(worker)
    assert last_event(web, acme)["state"] == "done"


def test_a_cancelled_import_is_not_stored(web: TestClient, raftq_recorder: Recorder, vectors: Path) -> None:
    import_id = upload(web, "acme", 60)
    assert web.post(f"/imports/{import_id}/cancel").status_code == 200
    raftq_recorder.work(worker)
    assert last_event(web, import_id) == {"state": "cancelled", "chunks": 60, "embedded": 0}
    assert not list(vectors.iterdir())


def test_an_import_fails_if_a_chunk_does(
    web: TestClient, raftq_recorder: Recorder, vectors: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(_customer: str, _texts: list[str]) -> list[list[float]]:
        raise ValueError("unsupported text")

    monkeypatch.setattr(embeddings, "create", fail)
    import_id = upload(web, "acme", 1)
    raftq_recorder.work(worker, follow_failures=True)
    assert last_event(web, import_id)["state"] == "failed"
    assert not list(vectors.iterdir())


def test_bad_requests_are_refused(web: TestClient) -> None:
    assert web.post("/imports?customer=acme", content=" ").status_code == 422
    assert web.get(f"/imports/events?id={uuid.uuid4()}").status_code == 404
    assert web.post(f"/imports/{uuid.uuid4()}/cancel").status_code == 404


def test_the_tokens_suffice_on_a_real_node(vectors: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    token_file = vectors / "first-token"
    command = [sys.executable, "-m", "raftq.cli", "tokens", "first", "--json", str(token_file)]
    admin = json.loads(subprocess.check_output(command))["token"]  # noqa: S603 - only raftq
    with Server("--tokens", f"--first-token-file={token_file}") as server:
        with Client(server.url, token=admin) as client:
            define_queues(client)
            web_token = client.create_token("web", WEB_GRANTS).token
            worker_token = client.create_token("worker", WORKER_GRANTS).token
        with Client(server.url, token=web_token) as client, pytest.raises(Forbidden):
            client.lease("import.chunks")
        monkeypatch.setenv("RAFTQ_URL", server.url)
        monkeypatch.setenv("RAFTQ_TOKEN", web_token)
        with TestClient(app) as web:
            kept = upload(web, "acme", 30)
            cancelled = upload(web, "bob", 30)
            assert web.post(f"/imports/{cancelled}/cancel").json()["state"] == "cancelled"
            monkeypatch.setenv("RAFTQ_TOKEN", worker_token)
            asyncio.run(worker.run(until_empty=True))
            assert last_event(web, kept) == {"state": "done", "chunks": 30, "embedded": 30}
    assert [file.name for file in vectors.glob("*.json")] == [f"import-{kept}.json"]
