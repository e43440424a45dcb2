"""The programs of the guide "Models and LLMs", copied from the page, as processes beside a real node."""

import json
import subprocess
import sys
import threading
from importlib.util import find_spec
from pathlib import Path

import pytest
import requests

from raftq import Client
from raftq.common.free_ports import free_port
from raftq.node.local.polling import wait_until
from tests.cluster.up import Running
from tests.docs.blocks import ROOT, of
from tests.docs.llm_provider import CUT, Provider
from tests.docs.programs import module_name
from tests.support.missing import skip_or_fail

BLOCKS = of(ROOT / "docs/writing-jobs/models.md")
PROGRAMS = {module_name(block.text): block.text for block in BLOCKS if block.language == "python"}
SEARCH = {"name": "search", "arguments": "{}"}


@pytest.mark.parametrize("name", ["embeddings", "chat", "agent"])
def test_the_guide_shows_the_whole_example(name):
    code = (ROOT / f"examples/models/{name}.py").read_text(encoding="utf-8").partition('"""\n\n')[2]
    assert PROGRAMS[name] == f"# {name}.py\n{code}"


@pytest.fixture
def provider(monkeypatch):
    with Provider() as provider:
        threading.Thread(target=provider.serve_forever, args=[0.01], daemon=True).start()
        monkeypatch.setenv("OPENAI_BASE_URL", provider.url)
        monkeypatch.setenv("OPENAI_API_KEY", "of a test")
        yield provider
        provider.shutdown()


@pytest.fixture
def start(raftq_server, tmp_path, monkeypatch):
    """Start `python -m ...` in a folder with the guide's programs."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("SSL_CERT_FILE")  # the HTTP clients of these libraries refuse the empty file of the tests
    for name, text in PROGRAMS.items():
        Path(f"{name}.py").write_text(text)
    started = []

    def start(*arguments):
        started.append(Running(*arguments, raftq=[sys.executable, "-um"]))
        return started[-1]

    yield start
    for running in started:
        running.process.kill()
        running.end()
        print(running.text)


@pytest.fixture
def client(raftq_server):
    with Client(raftq_server.url) as client:
        yield client


def start_worker(start, module):
    worker = start("raftq.cli", "worker", module)
    worker.wait_for("working on")
    return worker


def evaluate(module, expression):
    """Return the value of the expression in another program, which has imported the module."""
    code = f"import json; from {module} import *; print(json.dumps({expression}))"
    return json.loads(
        subprocess.run([sys.executable, "-c", code], stdout=subprocess.PIPE, check=True, timeout=120).stdout
    )


def events_of(url):
    with requests.get(f"{url}/events", stream=True, timeout=90) as response:
        for line in response.iter_lines(chunk_size=None):
            if line:
                yield json.loads(line.removeprefix(b"data: "))


def read_until(events, text):
    assert any(event == {"state": "leased", "text": text} for event in events)


@pytest.mark.slow
def test_a_chat_shows_its_text_while_it_is_written_and_can_be_cancelled(provider, start, client):
    port = free_port()
    chats = f"http://127.0.0.1:{port}/chats"
    server = start("uvicorn", "chat:app", f"--port={port}")
    start_worker(start, "chat")
    server.wait_for("Uvicorn running")

    def begin():
        return f"{chats}/{requests.post(chats, json={'prompt': 'Hello'}, timeout=90).json()}"

    # A retry replaces the text, and the text may be longer than a report.
    chat = begin()
    events = events_of(chat)
    provider.pieces.put("A first try")
    read_until(events, "A first try")
    provider.pieces.put(RuntimeError("overloaded"))
    wait_until(lambda: len(provider.requests) == 2, 90, "the retry")
    text = ""
    for piece in "😀a😎":
        provider.pieces.put(piece * 1900)
        text += piece * 1900
        read_until(events, text)

    late = events_of(chat)
    assert next(late)["text"] == text[-2000:].rjust(len(text))
    provider.pieces.put(None)
    assert [*events][-1] == [*late][-1] == {"state": "acked", "text": text}

    chat = begin()
    events = events_of(chat)
    provider.pieces.put("Once upon")
    read_until(events, "Once upon")
    assert requests.post(f"{chat}/cancel", timeout=90).status_code == 202
    assert provider.client_has_left.wait(90)
    assert [*events][-1]["state"] == "dead"
    assert len(provider.requests) == 3

    assert requests.get(f"{chats}/1-0-99/events", timeout=90).status_code == 404
    assert requests.post(f"{chats}/1-0-99/cancel", timeout=90).status_code == 202
    assert requests.post(f"{chats}/mistyped/cancel", timeout=90).status_code == 404

    [commands] = [block.text for block in BLOCKS if block.language == "sh"]
    provider.pieces.put("The end")
    provider.pieces.put(None)
    commands = commands.replace("localhost:8080", f"127.0.0.1:{port}")
    printed = subprocess.run(["sh", "-c", commands], stdout=subprocess.PIPE, text=True, check=True).stdout
    assert printed.endswith('data: {"state": "acked", "text": "The end"}\n\n')


@pytest.mark.extended
def test_a_chat_retries_an_answer_that_was_cut_off(provider, start):
    for piece in "Once upon", CUT, "Once upon", " a time.", None:
        provider.pieces.put(piece)
    start_worker(start, "chat")
    assert evaluate("chat", "answer.enqueue('A story').result(wait_seconds=90)") == "Once upon a time."


def step_of(messages):
    return sum(message["role"] == "assistant" for message in messages)


@pytest.mark.slow
def test_an_agent_repeats_no_paid_call_after_an_error_a_pause_and_a_deployment(provider, start):
    refusals = {3: (500, {}), 9: (429, {"Retry-After": "1"})}
    is_deployed = threading.Event()
    answered = []

    def respond(messages):
        step = step_of(messages)
        if step in refusals:
            return refusals.pop(step)
        if step == 11 and not is_deployed.is_set():
            worker.process.terminate()
            return 429, {"Retry-After": "1"}

        answered.append(step)
        if step == 12:
            return {"content": "answer " * 10_000}
        call = {"id": f"call-{step}", "type": "function", "function": SEARCH}
        return {"content": "thought " * 300, "tool_calls": [call]}

    provider.respond = respond
    worker = start_worker(start, "agent")
    job = evaluate("agent", "research.enqueue('Why?').id")
    assert worker.end() == 0
    is_deployed.set()
    start_worker(start, "agent")

    assert evaluate("agent", f"research.job({job!r}).result(wait_seconds=90)") == "answer " * 10_000
    assert answered == list(range(13))
    assert [message["role"] for message in provider.requests[-1]] == ["user", *["assistant", "tool"] * 12]


@pytest.mark.extended
def test_an_agent_that_advances_uses_no_retry_however_often_it_pauses(provider, start):
    refusals = [step for step in range(4) for _ in range(3)]

    def respond(messages):
        step = step_of(messages)
        if step in refusals:
            refusals.remove(step)
            return 429, {"Retry-After": "0.1"}
        call = {"id": f"call-{step}", "type": "function", "function": SEARCH}
        return {"content": "done"} if step == 3 else {"tool_calls": [call]}

    provider.respond = respond
    start_worker(start, "agent")
    ended = "[*research.enqueue('Why?').watch()][-1]"
    assert evaluate("agent", f"[(job := {ended}).state, job.failures]") == ["acked", 0]
    assert refusals == []


@pytest.mark.extended
def test_only_a_program_with_the_agents_codec_reads_its_errors(provider, start, client):
    provider.respond = lambda _: {"tool_calls": [{"id": "call", "type": "function", "function": SEARCH}]}
    start_worker(start, "agent")
    reason = evaluate("agent", "[*research.enqueue('Why?').watch()][-1].reason")
    assert "no answer in 50 steps" in reason

    why = subprocess.run([sys.executable, "-m", "raftq", "why"], capture_output=True, text=True, check=False).stdout
    assert "agents.dead" in why
    assert "no answer in 50 steps" not in why


@pytest.mark.extended
@pytest.mark.parametrize("headers", [{}, {"Retry-After": "1"}])
def test_a_request_that_can_never_pass_stops_pausing_the_queue(provider, start, client, headers):
    provider.respond = lambda messages: (429, headers) if messages[0]["content"] == "huge" else {"content": "fine"}
    start_worker(start, "agent")
    job = evaluate("agent", "research.enqueue('huge').id")

    def is_failing():
        status = client.job("agents", job)
        return status if status.state == "delayed" and status.failures else None

    status = wait_until(is_failing, 90, "an ordinary failure")
    has_paused = status.deliveries > status.failures
    assert has_paused == bool(headers)
    assert evaluate("agent", "research.enqueue('small').result(wait_seconds=90)") == "fine"


MODEL = """
import multiprocessing, os, time
from raftq import Worker, current_delivery

worker = Worker(%s)

@worker.lifespan(process=%s)
def model():
    yield os.getpid()

@worker.task(queue="gpu", result_seconds=600, retries=1, %s)
def run(mode: str) -> list:
    delivery = current_delivery()
    if mode == "break" and not delivery.failures:
        os._exit(1)
    while mode == "endless":
        delivery.report(1)
        time.sleep(0.01)
    return [model.value, multiprocessing.get_start_method()]
"""


def run_model(mode):
    return evaluate("gpu", f"run.enqueue({mode!r}).result(wait_seconds=90)")


@pytest.mark.extended
@pytest.mark.parametrize("in_process", [True, False])
def test_a_cancellation_replaces_a_process_and_keeps_the_model_of_a_thread(start, client, in_process):
    options = ("processes=1", True, "process=True") if in_process else ("", False, "concurrency=1")
    Path("gpu.py").write_text(MODEL % options)
    start_worker(start, "gpu")
    before = run_model("plain")

    job = evaluate("gpu", "run.enqueue('endless').id")
    wait_until(lambda: client.job("gpu", job).progress, 90, "the job's start")
    client.cancel_message("gpu", job)
    assert (run_model("plain") != before) == in_process


@pytest.mark.extended
def test_a_job_that_exits_is_retried_in_a_new_process_that_spawns(start):
    Path("gpu.py").write_text(MODEL % ("processes=1", True, "process=True"))
    start_worker(start, "gpu")
    first_process, start_method = run_model("plain")
    assert start_method == "spawn"
    assert run_model("break")[0] != first_process


@pytest.mark.extended
def test_the_real_model_embeds_a_list_as_it_embeds_each_text(start, monkeypatch):
    if find_spec("onnxruntime") is None:
        skip_or_fail("needs the model: make .venv/.installed-models")
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    start_worker(start, "embeddings")

    texts = ["A cat sleeps.", "A kitten is napping.", "Interest rates rose again in May. " * 10, "A cat sleeps.", ""]
    cat, kitten, rates, cat_again, _ = evaluate("embeddings", f"embed_all({texts * 15})")[-5:]
    [cat_alone] = evaluate("embeddings", "embed_all(['A cat sleeps.'])")

    def similarity(first, second):
        return sum(a * b for a, b in zip(first, second, strict=True))

    assert len(cat) == 384
    assert similarity(cat, cat_again) == pytest.approx(1, abs=1e-4)
    assert similarity(cat, cat_alone) == pytest.approx(1, abs=1e-4)
    assert similarity(cat, kitten) > 0.5 > 0.2 > similarity(cat, rates)
