"""Shows what became of messages, and why they wait: a message's history and holds, the parts of a batch, groups, the
origins of dead letters, and the jobs of all queues (`jobs/`).
"""
