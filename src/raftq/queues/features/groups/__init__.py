"""Features that control which messages may be leased, and in what order: group limits, rate limits and fair queues.

Start with `group_limits`, which limits the leased messages of each group key. `fifo_redelivery` extends it for SQS FIFO
queues, and `rate_limits` throttles leases. `group_pauses` pauses single groups, and `strict_order` stops a group at a
failure. `fair_queues` serves groups round robin, with its data structures in `fair_schedule`, `fair_rotation` and
`fair_subqueues`. `tables` has the shared records, and `group_reads` the queries.
"""
