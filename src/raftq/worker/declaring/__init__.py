"""The registry of a `Worker`: queues with their handlers, and schedules."""
