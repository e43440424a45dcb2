import datetime

from raftq.bench import system_stats, throughput
from raftq.bench.report import BenchmarkResult, Report

MACHINE = system_stats.Machine(
    cores=2,
    busy_cores=0.01,
    processor="a processor",
    memory_bytes=8 << 30,
    system="Linux 6.1",
    file_system="ext4",
    sync=system_stats.SyncLatency(0.05, 0.1, 18_000.0),
    python="3.12.1",
    versions={"raftq": "0.1.0"},
    commit="abc1234",
)


def figure(name: str, rate: float, **more: float) -> throughput.ScenarioResult:
    costs = {"cpu_us_per_message": 60.0, "fsyncs_per_message": 0.2, "commit_ms": 0.3, "load_cores": 0.3}
    return throughput.ScenarioResult(
        name=name, rate=rate, rounds=[rate / 2, rate, rate * 2], **{"p50_ms": 0.5, "p99_ms": 1.0} | costs | more
    )  # type: ignore[arg-type]


def outcome() -> BenchmarkResult:
    figures = [
        figure("single POSTs c=1", 1_500.0, p50_ms=0.62),
        figure("single POSTs c=32", 12_000.0, echo_rate=24_000.0),
        figure("single POSTs c=256", 16_000.0, echo_ratio=0.61),
        figure("enqueue, lease, ack in batches of 100 c=32", 99_000.0),
        figure("batches of 100 c=1", 50_000.0),
        figure("batches of 100 c=32", 410_000.0),
    ]
    idle, waiting = (system_stats.Memory(rss, rss - (10 << 20), 5 << 20) for rss in (160 << 20, 250 << 20))
    empty = throughput.Footprint(idle, 1 << 20)
    return throughput.build_result(figures, empty, throughput.Footprint(waiting, (1 << 20) + 100_000_000))


def report(name: str = "load") -> Report:
    return Report(name, "make bench", datetime.date(2026, 1, 2), MACHINE, outcome())
