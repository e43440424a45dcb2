"""Topics: publish and subscribe on top of queues. Each subscribed queue gets a copy of the messages that it matches.

Start with `topics`, which has topics and their subscriptions, and `publishing`, which fans messages out.
`durable_subscriptions` adds subscriptions that survive their queue. `filters` parses and evaluates a subscription's
filter, with `conditions` for single values and `body_index` for JSON bodies.
"""
