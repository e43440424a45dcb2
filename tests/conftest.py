"""Groups of tests that must not run in parallel, and the slow tests that only `make test-long` runs."""

from __future__ import annotations

import gc
import os
from collections.abc import Generator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

# Examples have no deadline: they must not fail on a busy machine. The seed of pyproject.toml draws them.
# Where CI is set, Hypothesis would refuse it.
settings.register_profile("untimed", deadline=None, derandomize=False, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("untimed")
# Hypothesis also draws literals from the source of all imported modules, and has no setting against that. The examples
# of a seed would then depend on which tests ran before in the same process.
providers.is_local_module_file = lambda _path: False

# Without the system's CA certificates, which no test needs, aiohttp is imported faster.
os.environ["SSL_CERT_FILE"] = os.devnull

#: Files and tests that count as marked with `long`.
_LONG = (
    "bench/test_against_a_cluster.py",
    "chaos/simulation/test_clients.py",
    "chaos/simulation/test_simulation.py",
    "chaos/test_run.py",
    "cli/test_setup.py",
    "cli/test_setup_deploy.py",
    "cli/test_worker.py",
    "client/files/test_file_to_queue.py",
    "client/files/test_queue_to_file.py",
    "client/worker/processes/test_pool.py",
    "client/worker/test_circuit_breaker_scenarios.py",
    "cluster/test_applications.py",
    "cluster/test_backup.py",
    "cluster/test_cli.py",
    "cluster/test_client.py",
    "cluster/test_consumers.py",
    "cluster/test_examples.py",
    "cluster/test_features.py",
    "cluster/test_flood.py",
    "cluster/test_fuzz.py",
    "cluster/test_membership.py",
    "cluster/test_open_network.py",
    "cluster/test_openapi.py",
    "cluster/test_recover.py",
    "cluster/test_schedules.py",
    "cluster/test_secure.py",
    "cluster/test_stream.py",
    "cluster/test_up.py",
    "hostile/test_hostile.py",
    "node/test_https.py",
    "power/test_power.py",
    "queues/test_model.py",
    "release/test_prometheus.py::test_each_alert_fires_exactly_when_it_should",
    "release/test_prometheus.py::test_each_cause_at_the_level_stuck_fires_an_alert",
    "replication/forwarding/test_forwarding.py::test_an_older_leader_takes_no_commands_and_is_soon_replaced",
    "replication/forwarding/test_forwarding.py::test_each_command_through_followers_ends_once_when_leaders_die",
    "replication/network/test_security.py",
    "replication/network/test_security.py::test_a_cluster_of_replicas_works_and_catches_up_by_a_snapshot",
    "replication/network/test_security.py::test_nodes_with_security_connect_again_after_random_failures",
    "replication/raft/test_journal.py::test_the_journal_equals_a_list",
    "replication/raft/test_membership.py::test_random_changes_of_members_under_random_faults",
    "replication/raft/test_raft.py::test_random_faults_keep_the_log_safe_and_the_cluster_alive",
    "replication/raft/test_state_digests.py::test_nodes_go_on_when_digests_are_requested_faster_than_computed",
    "replication/snapshots/test_snapshots.py::test_a_leader_keeps_the_log_after_a_snapshot_that_it_sends",
    "replication/test_replica.py::test_the_log_is_cut_only_below_what_all_nodes_have",
    "storage/test_log.py",
    "storage/test_snapshot.py",
)
#: The slow tests of these files and folders run in `.ci/run extended`. They test tools, examples, packaging,
#: defences and operators' procedures. The tests of durability, Raft, upgrades and pairs run for every change.
_EXTENDED = (
    "api/test_event_loop_blocking.py",
    "bench/",
    "chaos/test_",
    "cli/test_setup_deploy.py",
    "cluster/test_applications.py",
    "cluster/test_celery.py",
    "cluster/test_cli.py",
    "cluster/test_examples.py",
    "cluster/test_features.py",
    "cluster/test_flood.py",
    "cluster/test_fuzz.py",
    "cluster/test_http_workers.py",
    "cluster/test_imports_example.py",
    "cluster/test_local_cluster.py",
    "cluster/test_membership.py",
    "cluster/test_old_site.py",
    "cluster/test_openapi.py",
    "cluster/test_recover.py",
    "cluster/test_secret_rotation.py",
    "cluster/test_secure.py",
    "cluster/test_shop.py",
    "cluster/test_silent_nodes.py",
    "cluster/test_sqs.py",
    "cluster/test_trial.py",
    "cluster/test_up.py",
    "django/test_documented.py",
    "hostile/",
    "node/test_exit_codes.py",
    "release/",
    "released/test_examples.py",
)
#: These files take minutes. They start first, so that no process of a parallel run is left alone with one at the end.
_SLOWEST = (
    "cluster/test_openapi.py",
    "cluster/test_membership.py",
    "cluster/test_shop.py",
    "hostile/test_hostile.py",
    "pairs/test_pairs.py",
    "queues/test_model.py",
    "release/test_build.py",
    "released/test_upgrade.py",
)
_ON_CLUSTERS = ("bench", "chaos", "cli", "cluster", "hostile", "power")
#: The tests of these files share a fixture that takes seconds.
_SHARING = ("api/test_event_loop_blocking.py",)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Exclude modules and tests from garbage collection, which would traverse their many objects again and again."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(20_000)
        gc.enable()


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    here = Path(__file__).parent
    slowest = {here / name for name in _SLOWEST}
    items.sort(key=lambda item: item.path not in slowest)
    for item in items:
        path = item.path.relative_to(here)
        if path.parts[0] in _ON_CLUSTERS or path.as_posix() in _SHARING:
            item.add_marker(pytest.mark.xdist_group(path.as_posix()))
        elif path.parts[0] == "docker":
            item.add_marker(pytest.mark.xdist_group("docker"))
        if path.as_posix() in _LONG or f"{path.as_posix()}::{item.name.partition('[')[0]}" in _LONG:
            item.add_marker(pytest.mark.long)
        if path.as_posix().startswith(_EXTENDED):
            item.add_marker(pytest.mark.extended)
