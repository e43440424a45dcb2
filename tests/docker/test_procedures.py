"""The procedures of docs/operating/docker.md work as printed, under load, and lose no message."""

import json
import os
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftq import __version__
from raftq.common import defects
from tests.docker import images
from tests.docker.composed import IMAGE, Composed
from tests.docker.helpers import operator_environment
from tests.docs.blocks import ROOT, of
from tests.drill.shell import Shell
from tests.drill.steps import ComposeStep as Step

pytestmark = [pytest.mark.docker, pytest.mark.timeout(1200)]

#: The user's own table stays as it is.
CRONTAB = 'crontab() { test "$1" = -l || cat > ~/crontab; }\n'


@pytest.fixture
def shell(built: Composed, tmp_path: Path) -> Iterator[Shell]:
    environment = operator_environment(tmp_path)
    shell = Shell(tmp_path, environment | {"COMPOSE_PROJECT_NAME": "raftq-test", "BASE_IMAGE": built.base_image})
    shutil.copytree(built.context, shell.clone, symlinks=True)
    shell.run(f"git init --quiet && git add . && echo RAFTQ_IMAGE={IMAGE} > .env")
    try:
        yield shell
        assert defects.in_log(built.do("--profile", "five", "logs")) == []
        shell.check_that_git_finds_no_new_file()
    finally:
        built.do("--profile", "five", "down", "--volumes", "--timeout", "5")


def check_health(shell: Shell, voters: int = 3) -> list[str]:
    """Return the version of each node."""
    shell.run("for node in n1 n2; do until raftq cluster can-restart $node; do sleep 1; done; done")
    shell.run("raftq cluster verify")
    nodes = json.loads(shell.run("raftq cluster --json"))["nodes"]
    assert [node["voter"] for node in nodes] == [True] * voters
    return [node["version"] for node in sorted(nodes, key=lambda node: node["id"])]


def lose_volumes(shell: Shell, *nodes: str) -> None:
    shell.run(f"compose rm -sf {' '.join(nodes)} && docker volume rm {' '.join(f'raftq-test_{n}' for n in nodes)}")


def test_the_program_of_the_readme_works_unchanged_with_the_cluster_in_docker(shell: Shell) -> None:
    program = next(block.text for block in of(ROOT / "README.md") if block.language == "python")
    (shell.home / "tasks.py").write_text(program)
    shell.run(Step.START.script)
    printed = shell.run("cd && python tasks.py && command raftq worker tasks:worker --until-empty")
    assert re.findall(r"a mail to (\w+)", printed) == ["ada"]


def test_the_first_start_builds_the_image_and_serves_the_demo_consumers(shell: Shell) -> None:
    shell.run(f"docker rmi --force {IMAGE}:first; echo RAFTQ_IMAGE={IMAGE}:first > .env")
    assert "pull" not in shell.run(f"exec 2>&1\n{Step.START.script}").lower()
    printed = shell.run(Step.RUN_EXAMPLES.script)
    assert [word for word in ("acked", "rejected", "failure 4") if word not in printed] == []
    shell.run(Step.ADD_NODES.script)
    check_health(shell, 5)


def test_an_upgrade_from_the_newest_release_and_both_rollbacks(shell: Shell) -> None:
    old_image, old, new = images.build_release(shell.home / "release"), images.RELEASE, __version__
    upgrade_one = Step.UPGRADE_ONE.script.replace("raftq:2", f"{IMAGE}:2")
    roll_back = Step.ROLL_BACK.script.replace("=raftq", f"={old_image}")
    shell.run(f"{roll_back}cp ~/release/cluster.yml . && docker compose -f cluster.yml up -d")
    shell.run("git checkout cluster.yml\n" + Step.START.script.replace("compose up -d\n", ""))
    with shell.load("upgrade one node, and roll it back"):
        shell.run(upgrade_one)
        assert check_health(shell) == [old, old, new]
        shell.run(roll_back + Step.REPLACE_VOLUME.script)
        assert check_health(shell) == [old] * 3
    before_backup = len(shell.acknowledged)
    with shell.load("upgrade"):
        shell.run(upgrade_one)
        shell.run(Step.UPGRADE_ALL.script)
        assert check_health(shell) == [new] * 3
    shell.run(f"{roll_back}backup={max(shell.home.glob('raftq-backups/before-*'))}\n{Step.RESTORE.script}")
    assert check_health(shell) == [old] * 3
    shell.check_restore(before_backup)


def test_a_nightly_backup_that_is_larger_than_the_memory_restores_a_deleted_cluster(shell: Shell) -> None:
    shell.run(Step.START.script)
    with shell.load("schedule backups"):
        shell.run(CRONTAB + Step.SCHEDULE_BACKUPS.script)
    shell.fill(300)
    before_backup = len(shell.acknowledged)
    with shell.load("back up"):
        shell.run("cd; env -u RAFTQ_TOKEN sh -c \"$(cut -d ' ' -f 6- crontab)\"")
    backup = max(shell.home.glob("raftq-backups/*"), key=lambda file: file.stat().st_size)
    assert (backup.stat().st_size > 256 << 20, backup.stat().st_mode & 0o077) == (True, 0)
    shell.run(Step.DELETE.script)
    shell.run(f"export RAFTQ_MEMORY=256m; backup={backup}\n{Step.RESTORE.script}")
    check_health(shell)
    shell.check_restore(before_backup)
    shell.run(Step.DELETE.script + Step.START.script)
    assert "orders.paid" not in shell.run("raftq queues list")


@pytest.mark.skipif(os.geteuid() != 0, reason="the manual uses sudo")
def test_the_first_node_gets_an_empty_volume_and_another_moves_to_a_larger_disk(shell: Shell) -> None:
    shell.run(Step.START.script)
    with shell.load("replace and enlarge volumes"):
        shell.run("! offline --entrypoint sh n1 < deploy/move-aside.sh")  # the node still runs
        shell.run("compose stop n1\n" + Step.REPLACE_VOLUME.script.replace("n3", "n1"))
        assert " yes" in shell.run("offline --entrypoint sh n1 -c 'raftq recover --look /data/old/*'")
        check_health(shell)
        shell.run(Step.ENLARGE.script.replace("sudo ", "").replace("/mnt/large", str(shell.home)))
        check_health(shell)
    assert str(shell.home) in shell.run("docker inspect --format '{{.Mounts}}' $(compose ps -q n3)")


def test_two_empty_volumes_form_no_cluster_and_the_survivor_is_recovered(shell: Shell) -> None:
    shell.run(Step.START.script)
    with shell.load("before the loss"):
        shell.run("raftq cluster transfer n3")  # so that it has every message
    shell.run("compose stop n3")
    lose_volumes(shell, "n1", "n2")
    shell.run("compose up -d --no-deps n1 n2")
    shell.run("! raftq enqueue jobs 'for a second cluster'")
    assert re.search(r"n3 .* yes", shell.run(Step.COMPARE.script))
    assert " yes" in shell.run(Step.COPY_VOLUME.script + 'command raftq recover --look "$copy"')
    shell.run(Step.RECOVER.script)
    with shell.load("after the recovery"):
        check_health(shell)
    shell.run("compose up -d")  # now without RAFTQ_JOIN
    shell.check_messages()


def test_an_interrupted_first_start_is_completed_by_the_next(shell: Shell, built: Composed) -> None:
    built.do("up", "-d", "n1", "n2")
    built.wait_healthy("n1", "n2")
    built.do("kill")
    shell.run(Step.START.script)
    check_health(shell)
