"""Generates deploy/grafana/raftq.json with Grafana's Foundation SDK, whose types come from Grafana's schemas."""

from pathlib import Path

from grafana_foundation_sdk.builders import common, dashboard, prometheus, stat, timeseries
from grafana_foundation_sdk.cog.encoder import JSONEncoder
from grafana_foundation_sdk.models import common as styles
from grafana_foundation_sdk.models import dashboard as models

FILE = Path(__file__).parent.parent / "deploy" / "grafana" / "raftq.json"

_SOURCE = models.DataSourceRef(type_val="prometheus", uid="${datasource}")
_CLUSTER = 'cluster="$cluster"'
_NODES = f'job="raftq",{_CLUSTER}'
#: Celery's own queues hold no jobs: their messages wait and expire all the time.
_NOT_CELERY = 'queue!~"celeryev|.*[.]pidbox|kombu-consumers[.].*"'
_ALL_QUEUES = f'job="$queues_job",{_CLUSTER},{_NOT_CELERY}'
_QUEUES = f'{_ALL_QUEUES},queue=~"$queue"'
#: Workers and relays are scraped under any job name, and may lack the label `cluster`.
_CLIENTS = 'cluster=~"$cluster|"'
_WORKERS = f'{_CLIENTS},queue=~"$queue"'


def _series(metric: str, labels: str = _NODES) -> str:
    return f"{metric}{{{labels}}}"


def _rate(metric: str, labels: str = _NODES) -> str:
    return f"rate({_series(metric, labels)}[$__rate_interval])"


def _p99(histogram: str) -> str:
    return f"histogram_quantile(0.99, sum by (le, instance) ({_rate(f'{histogram}_bucket')}))"


def _current(series: str) -> str:
    """Leave out the nodes that are cut off from a working cluster, because their figures are stale."""
    ready = _series("raftq_ready")
    return f"{series} unless on (instance) ({ready} == 0 and on () max({ready}) == 1)"


def _queue_gauge(name: str) -> str:
    return f"max by (queue) ({_current(_series(f'raftq_queue_{name}', _QUEUES))})"


def _queue_rate(*counters: str) -> str:
    """Every node counts for the whole cluster. The median ignores the spike of a node that catches up."""
    total = " + ".join(_rate(f"raftq_queue_messages_{name}_total", _QUEUES) for name in counters)
    return f"quantile by (queue) (0.5, {_current(f'({total})')})"


def _query(expression: str, legend: str) -> prometheus.Dataquery:
    return prometheus.Dataquery().datasource(_SOURCE).ref_id("A").expr(expression).legend_format(legend)


def _chart(title: str, expression: str, labels: str, unit: str = "short") -> timeseries.Panel:
    """`labels` has the names of the labels for the legend, separated by spaces."""
    legend = common.VizLegendOptions().show_legend(True).display_mode(styles.LegendDisplayMode.LIST)
    tooltip = common.VizTooltipOptions().mode(styles.TooltipDisplayMode.MULTI).sort(styles.SortOrder.DESCENDING)
    query = _query(expression, " ".join("{{" + label + "}}" for label in labels.split())).range()
    panel = timeseries.Panel().title(title).datasource(_SOURCE).with_target(query).unit(unit).min(0).span(8).height(8)
    return panel.legend(legend.placement(styles.LegendPlacement.BOTTOM)).tooltip(tooltip)


def _figure(title: str, expression: str, color: str, legend: str = "") -> stat.Panel:
    """Return a panel with the current value. It has `color` from 1 on."""
    steps = [models.Threshold(None, "text"), models.Threshold(1, color)]
    panel = stat.Panel().title(title).datasource(_SOURCE).with_target(_query(expression, legend).instant())
    panel.thresholds(dashboard.ThresholdsConfig().mode(models.ThresholdsMode.ABSOLUTE).steps(steps))
    panel.reduce_options(common.ReduceDataOptions().calcs(["lastNotNull"]))
    return panel.graph_mode(styles.BigValueGraphMode.NONE).span(4).height(4)


_Panels = list[timeseries.Panel | stat.Panel]


def _summary() -> _Panels:
    def causes(level: str) -> str:
        series = _series("raftq_causes", f'{_NODES},level="{level}"')
        return f"sum(max by (type) ({_current(series)}))"

    leader = _series("raftq_role", f'{_NODES},role="leader"')
    ready = f"(sum({_series('raftq_ready')}) or vector(0))"
    return [
        _figure("Leader", f"{leader} == 1", "green", "{{node}}").text_mode(styles.BigValueTextMode.NAME),
        _figure("Nodes ready", ready, "green"),
        _figure("Nodes not ready", f"count({_series('up')}) - {ready}", "red"),
        _figure("Problems: stuck", causes("stuck"), "red").description("`raftq why` explains them."),
        _figure("Problems: look", causes("look"), "orange").description("`raftq why` explains them."),
        _figure("Discarded in 15 min", f"max({_series('raftq_recently_discarded_messages')})", "red"),
    ]


def _queues() -> _Panels:
    failed = _queue_rate("nacked", "expired", "rejected")
    attempts = _queue_rate("nacked", "expired", "rejected", "acked")
    return [
        _chart("Ready messages", _queue_gauge("messages_ready"), "queue"),
        _chart("Leased messages", _queue_gauge("messages_leased"), "queue"),
        _chart("Delayed messages", _queue_gauge("messages_delayed"), "queue"),
        _chart("Enqueued", _queue_rate("enqueued"), "queue", "mps"),
        _chart("Acked", _queue_rate("acked"), "queue", "mps"),
        _chart("Share of failed attempts", f"{failed} / ({attempts} > 0)", "queue", "percentunit"),
        _chart("Oldest ready message", _queue_gauge("oldest_ready_age_seconds"), "queue", "s"),
        _chart("Wait time, p99", _queue_gauge("wait_p99_seconds"), "queue", "s"),
        _chart("Run time, p99", _queue_gauge("run_p99_seconds"), "queue", "s"),
        _chart("Dead-lettered", _queue_rate("dead_lettered"), "queue", "mps"),
        _chart("Discarded", _queue_rate("discarded"), "queue", "mps"),
        _chart("Size of messages", _queue_gauge("messages_bytes"), "queue", "bytes"),
    ]


def _workers() -> _Panels:
    in_hand = _series("raftq_worker_in_hand", _WORKERS)
    finished = _rate("raftq_worker_deliveries_total", _WORKERS)
    seconds = _rate("raftq_worker_handler_seconds_total", _WORKERS)
    breakers = _series("raftq_worker_circuit_breaker_state", f'{_WORKERS},state!="closed"')
    standing_back = _series("raftq_worker_standing_back", _WORKERS)
    replaced = _rate("raftq_worker_process_replacements_total", _CLIENTS)
    return [
        _chart("Workers", f"count by (queue) ({in_hand})", "queue"),
        _chart("Jobs in progress", f"sum by (queue) ({in_hand})", "queue"),
        _chart("Finished jobs", f"sum by (queue, outcome) ({finished})", "queue outcome", "mps"),
        _chart("Mean run time", f"sum by (queue) ({seconds}) / (sum by (queue) ({finished}) > 0)", "queue", "s"),
        _chart("Circuit breakers that are not closed", f"sum by (queue, handler) ({breakers})", "queue handler"),
        _chart("Workers that stand back", standing_back, "instance handler error"),
        _chart("Processes replaced per minute", f"60 * sum by (reason) ({replaced})", "reason"),
    ]


def _relays() -> _Panels:
    def by_table(name: str) -> str:
        return f"max by (database, table) ({_series(f'raftq_outbox_{name}', _CLIENTS)})"

    # A relay that has stopped exports nothing, but its line must keep rising.
    polled = f"max_over_time({_series('raftq_outbox_last_poll_timestamp_seconds', _CLIENTS)}[1d])"
    return [
        _chart("Time since the last poll", f"time() - max by (database) ({polled} > 0)", "database", "s"),
        _chart("Oldest pending row", by_table("oldest_pending_seconds"), "database table", "s"),
        _chart("Refused rows", by_table("refused_rows"), "database table"),
    ]


def _cluster() -> _Panels:
    causes = f"max by (type, level) ({_current(_series('raftq_causes'))}) > 0"
    space = f"{_series('raftq_disk_free_bytes')} + {_series('raftq_disk_reusable_bytes')}"
    return [
        _chart("Problems by type", causes, "type level"),
        _chart("Raft term", _series("raftq_raft_term"), "instance"),
        _chart("Lag of followers, in entries", f"max by (peer) ({_series('raftq_raft_peer_lag_entries')})", "peer"),
        _chart("Commit latency, p99", _p99("raftq_raft_commit_latency_seconds"), "instance", "s"),
        _chart("Disk write, p99", _p99("raftq_commit_seconds"), "instance", "s"),
        _chart("Event loop lag, p99", _p99("raftq_loop_lag_seconds"), "instance", "s"),
        _chart("HTTP responses", f"sum by (status) ({_rate('raftq_requests_total')})", "status", "reqps"),
        _chart("Connections", _series("raftq_connections"), "instance"),
        _chart("Free and reusable disk space", space, "instance", "bytes"),
        _chart("CPU", _rate("process_cpu_seconds_total"), "instance", "percentunit").span(12),
        _chart("Memory", _series("process_resident_memory_bytes"), "instance", "bytes").span(12),
    ]


def _variable(name: str, title: str, series: str, label: str) -> dashboard.QueryVariable:
    variable = dashboard.QueryVariable(name).label(title).datasource(_SOURCE).query(f"label_values({series}, {label})")
    return variable.refresh(models.VariableRefresh.ON_TIME_RANGE_CHANGED).sort(models.VariableSort.ALPHABETICAL_ASC)


def generate() -> str:
    board = dashboard.Dashboard("raftq").uid("raftq").tags(["raftq"]).refresh("30s").time("now-1h", "now")
    board.tooltip(models.DashboardCursorSync.CROSSHAIR)
    board.with_variable(dashboard.DatasourceVariable("datasource").label("Data source").type("prometheus"))
    board.with_variable(_variable("cluster", "Cluster", 'up{job="raftq"}', "cluster"))
    ready = "raftq_queue_messages_ready"
    board.with_variable(_variable("queues_job", "Scrape job", _series(ready, f'{_CLUSTER},queue!=""'), "job"))
    queue = _variable("queue", "Queue", _series(ready, _ALL_QUEUES), "queue").multi(True).include_all(True)
    board.with_variable(queue.all_value(".+").current(models.VariableOption(text=["All"], value=["$__all"])))
    rows = {"Summary": _summary, "Queues": _queues, "Workers": _workers, "Outbox relays": _relays, "Cluster": _cluster}
    for number, (title, panels) in enumerate(rows.items(), 1):
        board.with_row(dashboard.Row(title).id(100 * number))
        for panel_id, panel in enumerate(panels(), 100 * number + 1):
            board.with_panel(panel.id(panel_id))
    return f"{JSONEncoder(sort_keys=True, indent=1).encode(board.build())}\n"


if __name__ == "__main__":
    FILE.write_text(generate())
