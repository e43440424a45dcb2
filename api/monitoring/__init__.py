"""The API for operators and monitoring systems: metrics, live events, history, message search and diagnosis.

- `metrics`, `metric_families`: Prometheus metrics.
- `event_stream`, `event_source`: the WebSocket of live changes.
- `history_routes`: statistics over time (`stats_history`) and operator actions (`activity_log`).
- `diagnosis_routes`, `causes/`: why work is stuck, as `raftq why` reports it.
- `jobs/`: the jobs of all queues by state, and the latest runs of a schedule.
- `peer_client`, `peer_handlers`: requests between nodes, for data that each node keeps locally.

The other modules are mostly one route each. Start with `monitoring_state`, which creates the long-lived objects.
"""
