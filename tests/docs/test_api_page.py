"""The commands of api.md lease and ack the message that they enqueue, and its JSON examples are valid."""

import json
import re
import subprocess
from typing import Any

import pytest

from raftq.api.route_table import ROUTES
from raftq.testing import Server
from tests.docs.blocks import API_PAGES, ROOT, of

BLOCKS = [block for page in API_PAGES for block in of(ROOT / page)]


def test_the_json_examples_are_valid_json() -> None:
    examples = [json.loads(block.text) for block in BLOCKS if block.language == "json"]
    assert len(examples) > 10


def test_every_route_is_described_outside_the_table_of_scopes() -> None:
    text = "".join(page.read_text(encoding="utf-8") for page in (ROOT / "docs/reference").glob("api*.md"))
    text = re.sub(r"<!-- scopes.*end of scopes -->", "", text, flags=re.DOTALL)
    # The table of the archive's routes abbreviates their paths.
    routes = [route for route in ROUTES if route.pattern.startswith(("/v1/", "/q/")) and route.tag != "archive"]
    assert {f"{route.method} {route.pattern}" for route in routes} <= set(re.findall(r"`([A-Z]+ /[^`?]*)", text))


@pytest.mark.slow
def test_the_commands_settle_a_message(raftq_server: Server) -> None:
    enqueue, lease, ack, ack_and_lease = (line for line in commands_for(raftq_server) if "/q/" not in line)
    assert [one["status"] for one in last_response(enqueue, lease, ack)["results"]] == ["done"]
    response = last_response(enqueue, enqueue, lease, ack_and_lease)
    assert ([one["status"] for one in response["acked"]], len(response["messages"])) == (["done"], 1)


@pytest.mark.slow
def test_the_simplified_commands_settle_a_message(raftq_server: Server) -> None:
    enqueue, take, ack = (line for line in commands_for(raftq_server) if "/q/" in line)
    output_of(enqueue)
    [receipt] = re.findall(r"Raftq-Receipt: (\S+)", output_of(take))
    assert output_of(ack.replace("RECEIPT", receipt)) == "done\n"


def commands_for(server: Server) -> list[str]:
    commands = "\n".join(block.text.replace("\\\n", "").strip() for block in BLOCKS if block.language == "sh")
    return re.sub(r"http://127.0.0.1:770\d", server.url, commands).splitlines()


def output_of(line: str) -> str:
    return subprocess.run(["bash", "-c", f"{line}\n"], capture_output=True, check=True, text=True).stdout


def last_response(*lines: str) -> Any:
    answer: Any = {}
    for line in lines:
        if answer.get("messages"):
            line = line.replace("RECEIPT", answer["messages"][0].get("receipt", ""))
        answer = json.loads(output_of(line))
    return answer
