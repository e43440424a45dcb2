"""Batches and chains: workflows that enqueue follow-up messages when a set of jobs, or a single job, has finished.

Start with `batches`, which counts the parts. `commands` creates and closes batches, `follow_ups` decides which
follow-ups an outcome sends, and `follow_up_backlog` spreads that work over several steps. `queues_with_parts` records
which queues held parts, for authorization. `sent_steps` links the steps of a chain, and `parts_ahead` links a step to
the batches that wait for it. `fail_fast` records the failure that cancels a batch. `batch_reads` and `part_reads` are
the queries.
"""
