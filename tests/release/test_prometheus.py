"""promtool accepts the files of deploy/prometheus, and each alert fires when it should."""

import shutil
import subprocess
from pathlib import Path

import pytest
import yaml

from raftq.api.diagnosis.cause_types import TEMPLATES
from tests.release.lock import ROOT
from tests.support.missing import skip_or_fail

SHIPPED = ROOT / "deploy" / "prometheus"
ALERTS_TEST = Path(__file__).with_name("alerts.yml")


def promtool(*arguments: str | Path) -> None:
    if shutil.which("promtool") is None:
        missing = "promtool is not installed (Debian: apt-get install prometheus)"
        skip_or_fail(missing)
    done = subprocess.run(["promtool", *arguments], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


def test_prometheus_accepts_the_configuration_and_its_rules(tmp_path: Path) -> None:
    folder = tmp_path / "prometheus"
    shutil.copytree(SHIPPED, folder)
    for name in ("raftq.token", "raftq-ca.crt"):
        (folder / name).touch()
    promtool("check", "config", folder / "prometheus.yml")


@pytest.mark.extended
def test_each_alert_fires_exactly_when_it_should() -> None:
    promtool("test", "rules", ALERTS_TEST)


@pytest.mark.sweep
def test_the_example_for_a_silent_queue_fires_only_during_office_hours(tmp_path: Path) -> None:
    labels = {"job": "raftq-queues", "queue": "orders", "severity": "warning"}
    summary = "The queue orders has had no new message for 30 minutes."
    alert = {"exp_labels": labels, "exp_annotations": {"summary": summary}}
    series = 'raftq_queue_messages_enqueued_total{job="raftq-queues", queue="orders"}'
    checks = [
        {"eval_time": time, "alertname": "OrdersAreSilent", "exp_alerts": alerts}
        for time, alerts in (("3h", []), ("10h", []), ("12h", [alert]))  # the test's clock starts on a Thursday
    ]
    test = {"interval": "1m", "input_series": [{"series": series, "values": "0x480 0+1x150 150x120"}]}
    content = {"rule_files": [str(SHIPPED / "silent-queue.yml")], "tests": [test | {"alert_rule_test": checks}]}
    (tmp_path / "test.yml").write_text(yaml.safe_dump(content))
    promtool("test", "rules", tmp_path / "test.yml")


def test_each_alert_has_a_test() -> None:
    [group] = yaml.safe_load((SHIPPED / "alerts.yml").read_text())["groups"]
    tests = ALERTS_TEST.read_text()
    assert [rule["alert"] for rule in group["rules"] if rule["alert"] not in tests] == []


#: Cause -> the metric that the nodes export along with it, if its alert is based on that metric.
_OWN_METRICS = {
    "halted": {"raftq_halted": 1},
    "quarantined": {"raftq_quarantined": 1},
    "waiting-worker": {"raftq_worker_waiting_seconds": 300},
    "differing-nodes": {"raftq_verification_failed": 1},
    "disk": {"raftq_disk_free_bytes": 9, "raftq_disk_reserve_bytes": 10, "raftq_disk_size_bytes": 1000},
}


def firing(name: str, metrics: dict[str, int], expression: str, labels: list[str]) -> dict[str, object]:
    """Return a test in which `expression` has one sample for each of `labels`, after 10 minutes of these metrics."""
    series = [
        {
            "series": metric.replace("{", '{job="raftq",') if "{" in metric else f'{metric}{{job="raftq"}}',
            "values": f"{value}x10",
        }
        for metric, value in ({"up": 1, "raftq_ready": 1} | metrics).items()
    ]
    check = {"expr": expression, "eval_time": "10m", "exp_samples": [{"labels": item, "value": 1} for item in labels]}
    return {"name": name, "interval": "1m", "input_series": series, "promql_expr_test": [check]}


def run_tests(folder: Path, tests: list[dict[str, object]]) -> None:
    (folder / "test.yml").write_text(yaml.safe_dump({"rule_files": [str(SHIPPED / "alerts.yml")], "tests": tests}))
    promtool("test", "rules", folder / "test.yml")


@pytest.mark.extended
def test_each_cause_at_the_level_stuck_fires_an_alert(tmp_path: Path) -> None:
    """A rule can raise the level of any type of cause, so all types are tried. Every node can be scraped."""
    any_alert = 'group(ALERTS{alertstate="firing"})'
    tests = [
        firing(
            kind, {f'raftq_causes{{type="{kind}",level="stuck"}}': 1, **_OWN_METRICS.get(kind, {})}, any_alert, ["{}"]
        )
        for kind in TEMPLATES
    ]
    run_tests(tmp_path, [*tests, firing("nothing is stuck", {}, any_alert, [])])


@pytest.mark.sweep
def test_a_silent_node_fires_one_alert_for_its_kind_of_failure(tmp_path: Path) -> None:
    silent, down = 'raftq_causes{type="silent-node",level="stuck"}', 'up{instance="n3"}'
    cases = {
        "cut off": ({silent: 1}, ["RaftqNodeCutOff"]),
        "down": ({silent: 1, down: 0}, ["RaftqNodeDown"]),
        "one of each": ({silent: 2, down: 0}, ["RaftqNodeCutOff", "RaftqNodeDown"]),
        "no majority": ({'raftq_causes{type="no-majority",level="stuck"}': 1, "raftq_ready": 0}, ["RaftqNoLeader"]),
    }
    alerts = 'group by (alertname) (ALERTS{alertstate="firing"})'
    run_tests(
        tmp_path,
        [
            firing(name, metrics, alerts, [f'{{alertname="{alert}"}}' for alert in expected])
            for name, (metrics, expected) in cases.items()
        ],
    )
