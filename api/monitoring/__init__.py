"""The API for operators and monitoring systems: metrics, live events, and the routes of the history and the diagnosis.

- `metrics`, `metric_families`: Prometheus metrics.
- `event_stream`, `event_source`: the WebSocket of live changes.
- `history_routes`, `diagnosis_routes`: serve what `../history/` records and `../diagnosis/` finds.
- `peer_handlers`: requests between nodes, for data that each node keeps locally.

The other modules are mostly one route each. Start with `monitoring_state`, which creates the long-lived objects.
"""
