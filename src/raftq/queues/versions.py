"""The machine versions: the version from which each rule of the state machine applies, and the version of each release.

The command `SetVersion` switches all nodes to a version at the same log index. Until then, nodes with old and new code
must write identical tables, so a new rule applies only from a version that no release has. See "Changing it" in
DESIGN.md. The lines of released versions never change, and none is added to them.
"""

from typing import Final

#: The highest machine version that this code supports. A node that meets a higher one stops.
VERSION_MAX: Final = 27
#: The lowest machine version at which this code serves clients: that of the previous release. Lower versions are only
#: replayed. A leader's first command raises the cluster to this version, and a peer without it is refused.
VERSION_MIN: Final = 27

#: Release -> its `VERSION_MAX`.
RELEASES: Final = {
    "0.1.0": 3,
    "0.2.0": 6,
    "0.3.0": 9,
    "0.4.0": 10,
    "0.5.0": 14,
    "0.6.0": 15,
    "0.7.0": 16,
    "0.8.0": 17,
    "0.9.0": 18,
    "0.10.0": 19,
    "0.11.0": 20,
    "0.12.0": 21,
    "0.13.0": 22,
    "0.14.0": 23,
    "0.15.0": 24,
    "0.16.0": 25,
    "0.17.0": 26,
    "0.18.0": 27,
}

#: Sparse blocks are compacted, and the cluster-wide counters keep the totals of deleted queues.
COMPACTION: Final = 2

#: Tokens are stored in the tables.
TOKENS: Final = 3

#: Grants can have the scope `read`.
READ_SCOPE: Final = 4

#: An operator can change many messages with one command.
BULK_ACTIONS: Final = 5

#: Queues have metadata, and a lease can take whole groups, as SQS requires.
SQS: Final = 6

#: FIFO queues, topics, purges and redrives behave as in SQS and SNS.
AWS: Final = 7

#: A lease names its worker.
WORKER_NAMES: Final = 8
#: A nack can have a reason.
NACK_REASONS: Final = 8

#: Queues have options. The first ones are the rate limits and the retention of results.
QUEUE_OPTIONS: Final = 9
#: Jobs have results and progress, and can be cancelled.
RESULTS: Final = 9

#: Enqueued and published messages have options, such as a TTL.
MESSAGE_OPTIONS: Final = 10
#: Messages can be the parts of a batch.
BATCHES: Final = 10
#: A queue can serve its groups round robin.
FAIR_QUEUES: Final = 10
#: A queue can be created with options that an existing queue ignores.
INITIAL_OPTIONS: Final = 10
#: A release can have a delay.
DELAYED_RELEASES: Final = 10
#: A lease can be extended after it has expired.
LATE_EXTENSIONS: Final = 10
#: A schedule can stop after a number of ticks.
SCHEDULE_REPEATS: Final = 10
#: A subscription can outlive its queue.
DURABLE_SUBSCRIPTIONS: Final = 10
#: A feature decides for how long a dedup id with its reserved prefix counts as a duplicate.
DEDUP_ID_OWNERS: Final = 10
#: The history of each message is recorded.
MESSAGE_HISTORY: Final = 10
#: A queue retains its earlier redrives.
REDRIVE_HISTORY: Final = 10
#: Dead letters and redriven messages keep their progress.
MOVED_PROGRESS: Final = 10
#: Filters have `$or`, `$body`, and the conditions `equals_ignore_case`, `wildcard`, `cidr` and null.
BODY_FILTERS: Final = 10
#: The replies to several requests are stored in one record.
SHARED_REPLIES: Final = 10

#: A queue that an operator has paused stays paused when it is defined again.
OPERATOR_PAUSES: Final = 11
#: An operator can pause a schedule.
SCHEDULE_PAUSES: Final = 11
#: A restored cluster skips the ids that the old cluster may have used.
SKIPPED_IDS: Final = 11
#: A batch stores its trace. An older node would refuse a repeated request to create such a batch.
BATCH_TRACES: Final = 11
#: A batch's own record is deleted first, and its dead-letter counts afterwards.
DEAD_PARTS_LAST: Final = 11
#: Follow-ups can be postponed to later commands. Before, the command that completed a batch enqueued them all.
FOLLOW_UP_BACKLOG: Final = 11
#: The outcome decides which follow-ups are sent, and an acked dead letter is no success. Before, all were sent.
FOLLOW_UP_OUTCOMES: Final = 11
#: A new batch records the queues of its parts.
PART_QUEUES: Final = 11
#: A group without messages is always removed from the rotation of a fair queue.
EXACT_TURNS: Final = 11
#: Each expired TTL record costs units of an `Expire` command's work budget, in addition to its messages.
TTL_RECORD_COST: Final = 11
#: A message past its TTL does not become ready after a lease or a delay. Before, a waiting worker received it.
OVERDUE_MESSAGES: Final = 11
#: A message's outcome stays "dead" when its dead letter is acked. Before, it became "acked".
STAYS_DEAD: Final = 11
#: A schedule's tick whose message is a duplicate counts as skipped.
DUPLICATE_TICKS: Final = 11
#: A filter can exceed the earlier limits on its values and its size.
LARGE_FILTERS: Final = 11
#: The initial delay does not count towards the age of a message.
MESSAGE_AGES: Final = 11

#: A pause can end by itself and records who made it. A worker can pause a queue with a release.
WORKER_PAUSES: Final = 12
#: A queue can limit the number of its leased messages.
MAX_LEASED: Final = 12

#: Queues have an archive mode, and replays store their state.
ARCHIVE: Final = 13
#: An entry that raises can be voided, which quarantines its queue, topic or schedule.
QUARANTINES: Final = 13
#: The messages of a queue can be moved to another queue.
QUEUE_MOVES: Final = 13
#: Receipts carry a check, and settlements send it in `CheckedSlots`.
RECEIPT_CHECKS: Final = 13
#: Every member responds to a command only after its whole entry was applied.
REPLIES_AFTER_ENTRY: Final = 13

#: Every member knows standbys.
STANDBYS: Final = 14
#: No limit refuses a first token: it is the way back after a lost admin token, when nobody can revoke anything.
UNLIMITED_FIRST_TOKENS: Final = 14

#: Single enqueues of several requests can share a command.
COALESCED_ENQUEUES: Final = 15
#: A group can be paused.
GROUP_PAUSES: Final = 15
#: A nack or a reject can have a traceback, and a release can have a reason.
FAILURE_DETAILS: Final = 15
#: A batch can be cancelled.
BATCH_CANCELLATIONS: Final = 15
#: Grants can have the scope `cancel`.
CANCEL_SCOPE: Final = 15
#: An error callback gets an attribute that describes the failed job.
FAILED_JOB_ATTRIBUTE: Final = 15
#: A step of a move reads fewer messages: 150 took over 50 ms in a fair queue with a group limit.
SHORT_MOVE_STEPS: Final = 15
#: A unique job that waits again blocks duplicates, even if a later job has taken its dedup id.
EARLIER_ID_HOLDERS: Final = 15

#: A repeated write revokes its earlier attempts.
REVOKED_ATTEMPTS: Final = 16
#: Complete and expected backups are recorded.
BACKUP_RECORDS: Final = 16
#: Grants can have the scope `backup`.
BACKUP_SCOPE: Final = 16
#: The copy of a message keeps its progress.
COPIED_PROGRESS: Final = 16
#: An extension can set the reason of its lease's expiry.
EXPIRY_REASONS: Final = 16
#: The archive compresses purges. Before, a node may be rolled back to a release that reads only plain payloads.
ARCHIVE_COMPRESSION: Final = 16
#: The archive mode of a queue also applies to its dead letters.
DEAD_LETTER_ARCHIVE_MODE: Final = 16
#: A block with a single large message gets a record in the table `OUTLINE`.
OUTLINES: Final = 16
#: A step of timers or of sorting ends once the messages that it has handled reach a size.
STEP_SIZES: Final = 16
#: Queues take turns while many timers are due.
TIMER_TURNS: Final = 16
#: Leases skip the parts of a cancelled batch, and the leader removes them. Before, only the cancelling requests did.
CANCELLED_PARTS: Final = 16
#: A dead letter stops its chain if a later step is a part of a batch that counts dead letters. Before, it waited.
DEAD_CHAINS: Final = 16

#: The expiry of a lease keeps the reason that records a crash in a lone attempt. Before, it removed every reason.
KEPT_LONE_ATTEMPTS: Final = 17
#: Before a member gives a retried SQS receive its messages, it revokes the release of the abandoned attempt.
REVOKED_RELEASES: Final = 17
#: The ack of a lease's only message replaces the lease by a bit. Before, the record stayed until its deadline.
ACKED_LEASE_BITS: Final = 17
#: The single leases of concurrent requests can share a command, and so can their acks.
COALESCED_JOBS: Final = 17
#: New queues, topics and purges are refused before the queue numbers run out. Before, the entry raised an exception.
QUEUE_NUMBER_LIMIT: Final = 17
#: Sweeps erase the bytes of removed messages from their blocks. Before, they stayed until the block was sparse.
SWEEPS: Final = 17
#: A restore can restart the retention of all messages. One that sets the time back does, and keeps ids ahead of it.
RESTARTED_RETENTION: Final = 17
#: A waiting message can be replaced by an edited copy.
MESSAGE_EDITS: Final = 17
#: Messages can wait for a signal.
SIGNALS: Final = 17

#: A request of an AWS SDK is a retry only if its content and the number of its attempt fit. Before, its id decided.
SDK_REQUESTS: Final = 18
#: A request id that is reused for another signal, receipt or message is refused. Before, it got the first reply.
REQUEST_SUBJECTS: Final = 18
#: Timers can be processed while a sweep waits for disk space. Before, each `Expire` continued the sweep.
PAUSED_SWEEPS: Final = 18
#: The changes of `after_command` hooks are flushed with their command. Before, a restart could lose them on one node.
FLUSHED_FOLLOW_UPS: Final = 18
#: A full store forgets delivered signals, and a waiting message always gets its signal. Before, it was refused.
DELIVERED_SIGNALS: Final = 18
#: Stored signals can be copied. A move copies them before the messages, and the archive keeps them for a deletion.
SIGNAL_COPIES: Final = 18

#: The reply to a deletion, a cancellation or a purge outlives its target. Before, a retry acted on a namesake.
RETRIED_DELETIONS: Final = 19
#: The reply to a manual run is cached by its schedule. Before, a retry was sent again if the target had changed.
RETRIED_RUNS: Final = 19
#: A delivery says that follow-up messages wait for it, even if none of them needs its result.
DELIVERED_CHAINS: Final = 19
#: In a standard queue, each FIFO topic of SNS has its own dedup ids. Before, a topic could drop another's message.
TOPIC_DEDUP_IDS: Final = 19
#: Filters read a body that has half a surrogate pair. Before, such a body matched no filter.
LONE_SURROGATES: Final = 19
#: A leader admits a follower's release of undelivered messages without the token of their client.
NODE_RELEASES: Final = 19

#: A batch can keep its results for 30 days. Before, the limit was a day.
LONG_BATCH_RESULTS: Final = 20
#: A publish can carry the matches of its body filters. Before, every node parsed all bodies within one command.
MATCHED_PUBLISHES: Final = 20
#: A queue's `DeduplicationScope` applies to the messages of FIFO topics. Before, only the topic's scope did.
QUEUE_DEDUP_SCOPE: Final = 20

#: A copy carries its origin, by which the state machine decides whether it is needed. Moves and edits keep the first
#: enqueue time of a message with a replace key.
COPY_ORIGINS: Final = 20
#: The bodies of messages can be compressed.
COMPRESSED_BODIES: Final = 20

#: A repair can name its kind and its source. Its copies then replace no producer's message, and prolong no dedup
#: window. A newer copy takes over the replace key of a message that it may not replace. A restore skips a copy for its
#: original or for the holder of its id only while the queue has that message, neither cancelled nor replaced.
NARROW_REPAIRS: Final = 21

#: A delayed message can get another due time.
RESCHEDULING: Final = 22

#: An ack can say that the results of its jobs were dropped.
DROPPED_RESULTS: Final = 23

#: A lease can end the delay of jobs that wait for another release of their program.
UNFIT_LEASES: Final = 23
#: A worker can raise the limits of a queue that no operator has chosen.
WORKER_RAISES: Final = 23

#: The archive keeps the logs and tracebacks of attempts. An older node would neither expire nor erase their files.
JOB_LOGS: Final = 23

#: The outcome of a chain's step names the jobs that its end has sent.
SENT_STEPS: Final = 24

#: A step of a chain that is a dead letter counts as a dead letter of each part that waits for it.
DEAD_STEPS: Final = 24

#: A queue records which job has an external id. Before, that was an attribute like any other.
EXTERNAL_IDS: Final = 25

#: Without `dead_letter_queue`, a failed message goes to `QUEUE.dead`. Before, it was discarded.
IMPLICIT_DEAD_LETTERS: Final = 26

#: A purge or a deletion drops the chain of a step that is no part of a batch. Before, it sent the error callbacks.
PURGED_CHAINS: Final = 26
#: The copy of a dead letter can have next steps, which wait for its redrive.
COPIED_DEAD_STEPS: Final = 26

#: The outcome of a message that has moved names the queue in which its errors arose.
ERROR_QUEUES: Final = 26

#: A batch that was cancelled or has failed sends no follow-up without `when`. One that is not closed in time sends its
#: error callbacks when its parts have ended or are dead letters, and until then takes parts, but refuses to be
#: created again. Before, it dropped the callbacks.
STOPPED_BATCHES: Final = 26

#: A message that was extended with `STARTED_ONCE` becomes a dead letter if its lease ends without an ack.
SINGLE_STARTS: Final = 26

#: A step that is acked after its cancellation sends no ordinary step, and the record of a sent step says whether it is
#: an error callback. Before, the chain continued.
CANCELLED_CHAINS: Final = 26
#: A cancellation frees a dedup id with `dedup_until` "done". Before, a running job kept it until its end.
CANCELLED_UNIQUE_JOBS: Final = 26

#: The records of external ids are checked in the order of their keys. Before, each check rewrote pages all over their
#: table.
ORDERED_NAME_CHECKS: Final = 26
#: A queue can stop a group at a failure, and a redrive returns the failed message to its place.
STRICT_ORDER: Final = 26

#: The delivery of a batch's part says whether a next step gets its result.
PASSED_PART_RESULTS: Final = 26

#: A queue refuses producers while its own `QUEUE.dead` is full. Before, that queue grew without a limit.
FULL_DEAD_LETTERS: Final = 27

#: A queue with waiting messages can get its first `max_leased_per_group`. Before, it had to be empty.
ADOPTED_GROUPS: Final = 27
#: Workers declare the settings that their code needs.
DECLARED_SETTINGS: Final = 27

#: An extension with `NOT_STARTED` withdraws `STARTED_ONCE`, and such a dead letter says that its job may not have run.
WITHDRAWN_STARTS: Final = 27
#: An `Expire` regroups a tenth as many groups and messages, so that it delays other queues less.
SHORT_REGROUPING_STEPS: Final = 27

#: The first part that fails for good can cancel its batch.
FAIL_FAST_BATCHES: Final = 27

#: A move pauses a group in its target if the group has a pause without an end. Before, that needed a strict queue.
MOVED_GROUP_PAUSES: Final = 27
#: A moved job whose wait times out takes the signal that one of its former queues stores. Before, it got none.
SIGNALS_OF_MOVED_JOBS: Final = 27
