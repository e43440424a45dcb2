"""The recipes in docs/reference/cli.md, run on a node of their own."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cluster.conftest import NewCluster

pytestmark = pytest.mark.extended
PAGE = (Path(__file__).parents[2] / "docs/reference/cli.md").read_text(encoding="utf-8")


def test_the_recipes_run(new_cluster: NewCluster, tmp_path: Path) -> None:
    (tmp_path / "input.txt").write_text("one\ntwo\n")
    recipes = re.findall(r"^```sh\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)
    assert len(recipes) == 6
    environment = os.environ | {
        "RAFTQ_URL": new_cluster(1).nodes[0].api_url,
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
    }
    said = [_run(recipe, tmp_path, environment) for recipe in recipes]
    assert "done: 1 moved, 0 skipped" in said[0]
    assert said[1].count("calling ") == 2
    assert "queues: 2" in said[2]
    assert "n1    leader" in said[3]
    assert (tmp_path / "output.txt").read_text() == "one\ntwo\n"
    [sent] = json.loads(_run("raftq lease new --json", tmp_path, environment))["messages"]
    assert (sent["body"], sent["attributes"]) == ("hello", {"country": "de"})


def _run(recipe: str, folder: Path, environment: dict[str, str]) -> str:
    """Run the commands, all of which must succeed, and return what they printed."""
    command = ["bash", "-euo", "pipefail", "-c", recipe]
    ended = subprocess.run(command, capture_output=True, text=True, cwd=folder, env=environment, check=False)
    assert ended.returncode == 0, (recipe, ended)
    return ended.stdout
