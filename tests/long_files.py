"""The files whose tests are each quick, but together too costly for `make test`. `conftest.py` marks them `long`.

The required CI runs them in the suite `slow`. With `LONG_FILES=quick`, they count as quick tests: the suites for other
versions of Python and the mutation tests need them.
"""

from __future__ import annotations

import os

#: Tests of the test tools and of the benchmarks.
TOOLS = (
    "bench/",
    "chaos/",
    "drill/",
    "fuzz/",
    "hostile/",
    "mutation/",
    "power/",
    "replication/explorer/",
    "support/",
    "tools/",
    "common/test_defects.py",
    "test_changed.py",
    "test_state_machines.py",
)

#: A file that goes through many routes, faults or variants of its subject -> a quick file on the same subject.
SWEEPS = {
    "api/test_event_loop_blocking.py": "api/routes/messages/test_large_requests.py",
    "api/archive/test_gaps.py": "api/archive/test_listing.py",
    "api/archive/test_purges.py": "api/repairs/test_copies.py",
    "api/coalescing/test_job_rounds.py": "api/coalescing/test_coalesced_jobs.py",
    "api/diagnosis/test_failure_rules.py": "api/diagnosis/test_incidents.py",
    "api/diagnosis/test_standstill_rules.py": "api/diagnosis/test_incidents.py",
    "api/repairs/test_replays.py": "api/repairs/test_copies.py",
    "api/request/test_auth.py": "api/request/test_namespaces.py",
    "api/request/test_current_rights.py": "client/operations/test_tokens.py",
    "api/request/test_errors_after_commit.py": "api/request/test_leader_retries.py",
    "api/routes/messages/test_value_conversion.py": "api/routes/messages/test_large_msgpack.py",
    "api/routes/messages/test_large_json.py": "api/routes/messages/test_large_msgpack.py",
    "api/sqs/test_json_parser.py": "api/sqs/test_costly_values.py",
    "api/streams/test_refused_operations.py": "api/streams/test_stream_handler.py",
    "celery/test_declarations.py": "celery/test_routing.py",
    "celery/test_unsent_tasks.py": "celery/test_repeated_publishes.py",
    "cli/test_advice.py": "cli/test_suggested_commands.py",
    "cli/test_bad_day.py": "cli/test_repair_reports.py",
    "cli/test_copy_origins.py": "queues/features/test_copies.py",
    "cli/test_failure_reasons.py": "api/routes/messages/test_failure_reasons.py",
    "cli/test_incident_lists.py": "cli/test_why_stuck.py",
    "cli/test_lost_jobs.py": "cli/test_restore_queue.py",
    "cli/test_repairs.py": "cli/test_queue_copy.py",
    "cli/test_second_runs.py": "cli/test_restore_queue.py",
    "cli/test_setup_credentials.py": "cli/test_released_setup.py",
    "cli/test_setup_existing_data.py": "cli/test_released_setup.py",
    "cli/test_setup_one_node.py": "cli/test_released_setup.py",
    "cli/test_setup_proxies.py": "cli/test_released_setup.py",
    "cli/test_signal_repairs.py": "api/archive/test_signals.py",
    "cli/test_stranded_messages.py": "cli/test_restore_queue.py",
    "client/files/test_outdated_checkpoints.py": "client/files/test_sidecar.py",
    "client/paths/test_paths_and_faults.py": "client/connection/test_request_retries.py",
    "client/testing/test_recorder_refusals.py": "client/testing/test_recorder_matches_node.py",
    "client/worker/arguments/test_json_round_trip.py": "client/worker/arguments/test_parameters.py",
    "client/worker/bulk/test_unfinished.py": "client/worker/bulk/test_outcomes.py",
    "client/worker/failures/test_circuit_breaker_few_messages.py": "client/worker/failures/test_circuit_breaker.py",
    "client/worker/failures/test_circuit_breaker_timeouts.py": "client/worker/failures/test_circuit_breaker.py",
    "client/worker/enqueuing/test_calling_code.py": "client/worker/enqueuing/test_handler_methods.py",
    "client/worker/test_checkpoints.py": "client/testing/test_simulated_checkpoints.py",
    "client/worker/jobs/test_codec_failures.py": "client/encoding/test_codec.py",
    "client/worker/jobs/test_proxy_refusals.py": "client/connection/test_proxy_watch.py",
    "client/worker/running/test_shared_slots.py": "client/worker/running/test_concurrency_limit.py",
    "queues/test_command_weights.py": "queues/test_interrupted_steps.py",
    "queues/test_scaling.py": "queues/test_interrupted_steps.py",
    "queues/test_step_bytes.py": "queues/test_expiry.py",
    "queues/views/test_handler_samples.py": "queues/views/test_view.py",
    "queues/views/test_text_search.py": "api/routes/messages/test_message_search.py",
    "replication/snapshots/test_snapshot_transfer.py": "replication/snapshots/test_snapshots.py",
    "replication/test_released_cluster.py": "storage/test_formats.py",
    "replication/test_released_frames.py": "replication/network/test_wire.py",
    "storage/test_free_pages.py": "replication/test_disk_space.py",
}


def is_long(path: str) -> bool:
    """`path` is relative to the folder of the tests."""
    if os.environ.get("LONG_FILES") == "quick":
        return False
    return path in SWEEPS or path.startswith(TOOLS)
