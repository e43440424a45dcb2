"""The combinations of rows that no scenario delivers.

`a=x|y, b=z` matches row x or y of table a, together with row z of table b. `a=*` matches all rows but the first.
"""

from tests.pairs.tables import FAILURE, OPTION, QUEUE

_FOLLOW_UPS = "send=chain step|chain result|batch follow-up"
_OUTBOXES = "send=SQLite outbox|PostgreSQL outbox|Django outbox"
_TASKS = "send=Django task|Django task in a transaction"
_BY_NAME = "send=client|concurrent requests|late attempt|stream|topic"

#: The call that sends must refuse these before it changes anything. Each key is the first cell of a row in the
#: manual's table of unsupported combinations.
UNSUPPORTED = {
    "A handler's message in a request of another namespace": [
        f"{_FOLLOW_UPS}|transaction|schedule, access=sender elsewhere"
    ],
    "`with_result()` if only one of the two workers has a codec": ["send=chain result, codec=handler only|sender only"],
    "A follow-up message with a `dedup_id`, a `replace_key` or an `eta`": [
        f"{_FOLLOW_UPS}, option=dedup id|unique job|replace key|eta"
    ],
    "The message of a schedule with a `dedup_id`, an `eta`, an expiry, `wait_for`, `then` or `batch`": [
        "send=schedule, option=dedup id|unique job|eta|expiry|signal|follow-up|error callback|batch part"
    ],
    "A publish with `wait_for`, `then` or `batch`": ["send=topic, option=signal|follow-up|error callback|batch part"],
    "A message with a group and a priority, a delay or a `replace_key`, in a queue with `strict_order`": [
        "queue=strict, group=two, option=priority|delay|eta|signal|replace key"
    ],
    "An outbox message with `batch`": [f"{_OUTBOXES}, option=batch part"],
    "A Django task with arguments that are not JSON": [f"{_TASKS}, body=dataclass|untyped|pydantic|alias|bytes"],
}

#: No program can contain these, because the interface of one row has no way to state the other.
INEXPRESSIBLE = [
    # Only `NewMessage` has `encoding`, and bytes are not JSON.
    "send=enqueue|bulk|chunks|command|transaction|schedule|SQS|SNS, option=JSON text",
    f"{_FOLLOW_UPS}, option=JSON text",
    f"{_OUTBOXES}, option=JSON text",
    "option=JSON text, body=bytes",
    "option=JSON text, codec=sender only",
    "option=JSON text, access=sender elsewhere",
    # A sender that names a queue does not know the handler. It has chosen its own codec and namespace.
    f"{_BY_NAME}, codec=sender only",
    f"{_BY_NAME}|command|SQS|SNS, access=sender elsewhere",
    # The command has no codec, and no flags for these.
    "send=command, codec=both|sender only",
    "send=command, option=eta|batch part",
    "send=command, body=bytes",
    # SQS and SNS have text bodies, few options and no codec, and the token decides their namespace.
    "send=SQS|SNS, option=priority|eta|expiry|unique job|replace key|follow-up|error callback|batch part",
    "send=SNS, option=delay",
    "send=SQS|SNS|Celery task|Django task|Django task in a transaction, option=signal",
    "send=SQS|SNS, body=bytes|empty",
    "send=SQS|SNS, codec=both|sender only",
    # The protocol of AWS forbids these.
    f"send=SQS|SNS, option=dedup id, queue={'|'.join(name for name in QUEUE if name != 'SQS FIFO')}",
    "send=SQS|SNS, queue=SQS FIFO, group=none",
    "send=SQS, queue=SQS FIFO, option=delay",
    "send=SQS|SNS, body=largest, option=attributes",
    # Only raftq's own workers have `retry_on` and `worker.schedule`, which takes only a body and a group.
    "failure=retry_on, handler=SQS consumer",
    "failure=retry_on, send=Celery task",
    "send=declared schedule, handler=SQS consumer",
    f"send=declared schedule, option={'|'.join(name for name in OPTION if name != 'none')}",
    "send=declared schedule, codec=sender only",
    # Only raftq's own workers name their release.
    "failure=another release|invalid body, handler=SQS consumer|Recorder",
    "failure=another release|invalid body, send=Celery task",
    # A program has one backend of Django, and Celery never stands back. The recorder has no second worker.
    f"failure=broken worker, {_TASKS}|Celery task",
    "failure=broken worker, handler=Recorder",
    # An invalid body waits only in a handler's queue without a `dead_letter_queue` or a limit, which these rows set.
    "failure=invalid body, kinds=task|named task",
    f"failure=invalid body, {_TASKS}",
    "failure=invalid body, queue=SQS FIFO|ordered|limited",
    "failure=invalid body, meanwhile=raised limit",
    "failure=invalid body, event=delete + restore",
    # Only a running worker of raftq cleans up after a job, and Django's tasks have no middleware.
    "state=*, handler=SQS consumer|plain take|Recorder",
    f"state=*, {_TASKS}|Celery task",
    # Only a job in a thread of raftq's worker outlives a progress timeout, and only that worker has a capacity.
    "failure=stalled thread, handler=async|process|bulk|Recorder|SQS consumer|plain take",
    "failure=stalled thread, send=Celery task",
    "capacity=*, handler=SQS consumer|plain take",
    "capacity=*, send=Celery task",
    # A strict group has no delayed messages, and only its dead letters can be edited.
    "queue=strict, group=two, meanwhile=failed batch|rescheduled job",
    f"queue=strict, group=two, event=edit in place, failure={'|'.join(name for name in FAILURE if 'dead' not in name)}",
    # Only a queue with a limit can pause a group, and a strict one treats that as a stop. No worker can empty it.
    f"failure=held group, queue={'|'.join(name for name in QUEUE if not name.startswith('ordered'))}",
    "failure=held group, group=none",
    f"failure=held group, {_TASKS}|Celery task",  # their calls have no group
    "failure=held group, handler=Recorder",
    "failure=held group, event=ack + replay",
    "failure=held group, meanwhile=*",
    # No worker can empty a stopped group.
    "queue=strict, group=two, failure=event hits dead letters, meanwhile=worker",
    # Only the tasks and handlers of a `Worker` declare settings, and with a lock, each of their calls has a group.
    "declared=*, handler=SQS consumer|plain take",
    f"declared=*, {_TASKS}|Celery task",
    "declared=lock, group=none",
    # A bulk handler has no `kind`.
    "handler=bulk, kinds=*",
    # An SQS consumer runs no tasks, and the attribute `kind` would be one too many for AWS.
    "handler=SQS consumer, kinds=task|named task",
    "send=SQS|SNS, option=attributes, kinds=task|named task",
    # A checkpoint belongs to a worker's job with one message.
    "handler=bulk|SQS consumer, checkpoint=*",
    # Only a codec makes a large checkpoint fit.
    "checkpoint=large, codec=none|sender only",
    f"checkpoint=large, {_TASKS}",
    # An SQS consumer has no codec and no worker, and can neither pause its queue nor give a reason.
    "handler=SQS consumer, codec=both|handler only",
    "handler=SQS consumer, failure=lone attempt|pause|pause of a group|release with a reason",
    "handler=SQS consumer, lifespan=*",
    # A plain take has no codec, no worker and no tasks either.
    "handler=plain take, codec=both|handler only",
    "handler=plain take, kinds=task|named task",
    "handler=plain take, lifespan=*",
    "handler=plain take, checkpoint=*",
    "handler=plain take, send=declared schedule",
    "handler=plain take, failure=retry_on|another release|invalid body|lone attempt",
    # A Django task has only a priority and `run_after`. One backend sends and runs it, without a codec.
    f"{_TASKS}, option=attributes|delay|expiry|dedup id|unique job|replace key|follow-up|batch part|JSON text",
    f"{_TASKS}, option=error callback",
    f"{_TASKS}, group=two",
    f"{_TASKS}, kinds=*",
    f"{_TASKS}, failure=release with a reason",
    f"{_TASKS}, lifespan=*",
    f"{_TASKS}, codec=both|handler only",
    f"{_TASKS}, access=sender elsewhere",
    f"{_TASKS}, handler=bulk|Recorder|SQS consumer|plain take",
    "send=Django task, codec=sender only",
    # Celery has a priority and a delay, and its own worker, which can only ack, requeue or reject a task.
    "send=Celery task, option=attributes|expiry|dedup id|unique job|replace key|follow-up|error callback",
    "send=Celery task, option=batch part|JSON text",
    "send=Celery task, body=pydantic|alias",
    "send=Celery task, access=sender elsewhere",
    "send=Celery task, failure=pause|pause of a group|release with a reason",
    "send=Celery task, meanwhile=check",
    *(f"send=Celery task, {table}=*" for table in ("group", "codec", "handler", "kinds", "lifespan", "checkpoint")),
    # The recorder replaces the cluster, so there are no keys, no commands of an operator, and only some settings.
    "handler=Recorder, send=concurrent requests|late attempt|stream|command|schedule|declared schedule|SQS|SNS",
    "handler=Recorder, option=dedup id|unique job|replace key",
    "handler=Recorder, queue=fair|partitioned|ordered partitions|no dedup window|SQS FIFO",
    "handler=Recorder, event=*",
    "handler=Recorder, failure=lease compared with holds|lone attempt|redrive|retry_on|edit|event hits dead letters",
    "handler=Recorder, failure=full dead letters",
    "handler=Recorder, meanwhile=worker|waiting poll|waiting consumer|check|export + apply|raised limit",
]

#: The manual says what is lost here. Each has three rows or more, so other scenarios still test all of its pairs.
DOCUMENTED_LOSSES = [
    # Dead letters lose their keys, and a replay has none.
    "option=unique job|replace key, failure=event hits dead letters, meanwhile=producer|later producer",
    "option=unique job|replace key, event=ack + replay, meanwhile=producer|later producer",
    # A key applies within one queue, and a move reports the keys that it drops.
    "option=unique job|replace key, event=move and back, meanwhile=producer|later producer",
    # These queues need an undo into a new queue, and then a move.
    (
        "option=dedup id|unique job, event=delete + undo, meanwhile=producer, "
        "queue=ordered|strict|partitioned|ordered partitions|SQS FIFO"
    ),
    # A chain stops if its dead letter is acked.
    "option=follow-up, failure=event hits dead letters, event=ack + replay",
    # So does a strict group.
    "queue=strict, group=two, failure=event hits dead letters, event=ack + replay",
    # The subscription is deleted with its queue, and the publish reports that no queue has got the message.
    "send=topic|SNS, event=delete + undo|delete + restore, meanwhile=producer",
    # SQS does not create a queue by sending to it.
    "send=SQS, event=delete + undo|delete + restore, meanwhile=producer",
]
