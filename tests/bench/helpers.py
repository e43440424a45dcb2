from raftq.bench import broker_comparison


def results(rate):
    return [
        {"rate": times * rate, "p50_ms": 1000 / rate, "p99_ms": 3000 / rate, "cpu_seconds": 1.0} for times in (1, 2)
    ]


def outcome(others=()):
    rates = {"raftq": 300.0, "rabbitmq": 600.0, "nats": 200.0} | dict(others)
    found = {
        scenario.name + suffix: {system: results(own if system == "raftq" else rate) for system, rate in rates.items()}
        for scenario in broker_comparison.SCENARIOS.values()
        for suffix, own in (("", rates["raftq"]), (broker_comparison.WITHOUT_IDS, 1200.0))
    }
    idle = {system: [2.0**20] for system in rates}
    return broker_comparison.build_result(2, 3, found, idle, {"rabbitmq": "4.3.6", "nats": "2.15.1"})
