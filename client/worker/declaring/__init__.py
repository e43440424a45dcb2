"""What the decorators of a `Worker` have registered: queues with their handlers, and schedules."""
