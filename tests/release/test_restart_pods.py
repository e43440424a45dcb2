"""No wait of the manual's procedures in Kubernetes lasts forever. A script stands for `kubectl`."""

import os
import re
import subprocess

import pytest

from tests.docs.blocks import ROOT, of

#: Each listing prints the next file of `listings`, and then keeps printing the last one.
KUBECTL = """#!/bin/sh
case "$1 $2" in
  "get statefulset") echo 3 ;;
  "get pod")
    set -- listings/*
    listing=$(cat "$1")
    test $# = 1 || rm "$1"
    test "$listing" != error && echo "$listing" ;;
  *) echo "$*" ;;
esac
"""
NEW = "raftq-0 <none>\nraftq-1 <none>\nraftq-2 <none>"
ONE_OLD = "raftq-0 <none>\nraftq-1 2027-01-01T00:00:00Z\nraftq-2 <none>"
ONE_MISSING = "raftq-0 <none>\nraftq-2 <none>"


def restart(folder, listings, *pods, seconds_max=600):
    for name, text in {"kubectl": KUBECTL, "sleep": "#!/bin/sh\n"}.items():
        (folder / name).write_text(text)
        (folder / name).chmod(0o700)

    (folder / "listings").mkdir()
    for number, listing in enumerate(listings):
        (folder / "listings" / str(number)).write_text(listing)

    environment = {"PATH": f"{folder}:{os.environ['PATH']}", "SECONDS_MAX": str(seconds_max)}
    command = ["sh", ROOT / "deploy/restart-pods.sh", *pods]
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)


def test_a_restart_ends_only_when_each_pod_is_new(tmp_path):
    done = restart(tmp_path, [ONE_OLD, ONE_OLD, "error", ONE_MISSING, NEW])

    assert done.returncode == 0
    assert done.stdout.splitlines() == [
        "delete pod -l app=raftq --wait=false",
        "still stopping: raftq-1",
        "0 of 3 pods exist",
        "2 of 3 pods exist",
    ]


def test_only_the_named_pods_are_deleted(tmp_path):
    assert restart(tmp_path, [NEW], "raftq-2").stdout == "delete pod raftq-2 --wait=false\n"


def test_a_restart_gives_up_and_names_the_pod_that_does_not_stop(tmp_path):
    done = restart(tmp_path, [ONE_OLD], seconds_max=0)

    assert done.returncode == 1
    assert "still stopping: raftq-1" in done.stderr


@pytest.mark.parametrize("page", ["kubernetes.md", "kubernetes-recovery.md"])
def test_each_wait_in_the_manual_has_a_limit(page):
    script = "\n".join(block.text for block in of(ROOT / "docs/operating" / page)).replace("\\\n", "")
    waits = re.findall(r"kubectl (?:wait|rollout status|delete|drain) [^&\n]*", script)

    assert waits
    assert [wait for wait in waits if "--timeout" not in wait and "--wait=false" not in wait] == []
    assert "until " not in script
    assert not re.search(r"kubectl delete pod (-l|raftq-\d)", script), "use restart-pods.sh"
