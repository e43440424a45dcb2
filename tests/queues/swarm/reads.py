"""The reads that a run makes between entries. They must not raise, and must not change what later commands do."""

from raftq.queues.features.groups.stops import Stops
from raftq.queues.features.unique_jobs import PREFIXES
from raftq.queues.leases import Lease
from raftq.queues.views.trackers.failure_streaks import FailureReads
from tests.queues.swarm.workload import Workload


def read_all(load: Workload) -> None:
    view = load.view
    for info in view.queues("default")[0]:
        key = info.key
        assert info.settings.paused or view.pause(key) is None
        view.timings(key, view.wall_ms)
        view.lookahead(key).size(0, 30, 1 << 20)
        view.ready(key, [load.group()], whole_groups=True)
        view.raisable_limits(key)
        _check_stops(load, key)
        view.index_unfit_jobs(key)
        view.may_have_unfit_jobs(key, "new")
        view.unfit_offers(Lease(key, 3), "new", view.wall_ms)
        _look_up_keys(load, key)
        view.named_jobs(key, "1")
        if view.partitions(key) is None:
            _read_queue(load, key)
    for batch in view.batches("default")[0]:
        for key in view.dead_letter_queues_of_batch(batch.number):
            view.pending_parts(batch.number, key, 3, 10, None)
        view.batch_results(batch.number, 0, 10)
        view.parts_to_cancel(batch.number, 20, view.parts_to_cancel(batch.number, 2, None)[1])
    for _, *place in load.message_ids[-5:]:
        for read in (view.batch_of, view.outcome, view.job, view.moved_to, view.state_of, view.history, view.sent_by):
            read((place[0], place[1], place[2]))
        list(view.unsent_steps((place[0], place[1], place[2])))
    failures = FailureReads(view)
    for key in failures.failure_streaks():
        failures.waiting_count(key)
        failures.failure_reason(key)
    view.all_active_leases(10)
    view.counters_page("default")


def _look_up_keys(load: Workload, key: str) -> None:
    view = load.view
    dedup_ids = ["id1", *(f"{prefix}1" for prefix in PREFIXES.values())]
    holders = [view.dedup_id_holder(key, dedup_id, view.wall_ms) for dedup_id in dedup_ids]
    for position in filter(None, [*holders, view.replace_key_holder(key, "id1")]):
        assert view.is_unfinished(position), (key, position)


def _read_queue(load: Workload, key: str) -> None:
    view = load.view
    for state in ("ready", "delayed", "any"):
        _, cursor = view.peek(key, state, 5)
        view.peek(key, state, 20, cursor)
    for read in (view.leased, view.groups, view.paused_groups, view.active_leases, view.leased_message_infos):
        read(key, 10)
    view.diagnostics(key, 1)
    view.largest_group(key)
    view.oldest_of_group(key, load.group())
    view.redrives(key)


def _check_stops(load: Workload, key: str) -> None:
    """`stopped_groups` also has the groups whose pause counts as a stop."""
    view = load.view
    stops = view._state.component(Stops)
    groups = {group.decode() for queue in view._queue_records(key) for group in stops.groups(queue)}
    assert view.has_stops(key) == bool(groups)
    assert groups <= set(view.stopped_groups(key))
