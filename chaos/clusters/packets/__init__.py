"""A local cluster whose real IP packets are delayed, dropped and throttled, so that TCP reacts as on a real network.

Start with `cluster`. `layouts` has the distances, `network` creates a network namespace for each host, and `router` is
the process that carries the packets between them.
"""
