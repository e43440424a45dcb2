"""Django migrations that create the outbox tables: one for tasks, and one for `outbox.enqueue`."""
