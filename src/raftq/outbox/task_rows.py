"""The row format of Django tasks in the table `raftq_outboxtask`, shared by code that runs with and without Django.

The column `job` holds the body of the message. Its key `relay` holds the `RelayInstructions`.
"""

import hashlib
import json
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from typing import Any

import msgspec

from raftq.common.units import strip_quotes

TASK_TABLE = "raftq_outboxtask"
#: The columns of the table's index. PostgreSQL reads pending rows in its order only if a query sorts by all of them.
INDEX_ORDER = ("expires_at", "queue", "number")
#: Every relay sends the rows whose `expires_at` is NULL, and deletes those that have expired. So an unsent row that is
#: not pending gets a distant expiry. A *held* row waits for the commit of another database. A refused row has another
#: expiry, by which a relay recognizes it after a person has cleared its `refusal`.
HELD_EXPIRY = datetime(9000, 1, 1, tzinfo=UTC)
REFUSED_EXPIRY = datetime(9001, 1, 1, tzinfo=UTC)
#: Thresholds for these expiries. They leave room for the offset of a database that stores local time.
KEPT_FROM = HELD_EXPIRY - timedelta(days=7)
REFUSED_FROM = REFUSED_EXPIRY - timedelta(days=7)
#: A held row of this age causes a warning.
HELD_WARNING_SECONDS = 3600.0
#: Suffix of the column `backend` for a task whose arguments contain NUL, which jsonb cannot store. They are then stored
#: only as text, in `RelayInstructions.arguments`. Stored rows have the suffix, so it must not change.
ESCAPED = ":escaped"


class Destination(msgspec.Struct, frozen=True, omit_defaults=True):
    """A cluster and namespace: the one that a backend's tasks are for, or the one to which a relay sends."""

    namespace: str | None = None
    #: URLs of the cluster. Empty: the cluster named by the environment, whose address may differ from machine to
    #: machine.
    urls: tuple[str, ...] = ()
    #: Short hash of the token, set only if there is no explicit namespace. The token then determines the namespace, so
    #: tokens are compared instead.
    token_hash: str | None = None

    @classmethod
    def from_access(cls, access: Mapping[str, Any]) -> Destination:
        """Build a destination from the keyword arguments of a client."""
        urls = access.get("urls") or ()
        namespace = access.get("namespace")
        token = access.get("token")
        return cls(
            namespace,
            tuple(strip_quotes(url).rstrip("/") for url in (urls.split(",") if isinstance(urls, str) else urls)),
            hashlib.sha256(token.encode()).hexdigest()[:8] if token and not namespace else None,
        )

    def is_served_by(self, relay: Destination) -> bool:
        return (
            (self.namespace or "default") == (relay.namespace or "default")
            and (not self.urls or not set(self.urls).isdisjoint(relay.urls))
            and self.token_hash in (None, relay.token_hash)
        )


class RelayInstructions(msgspec.Struct, omit_defaults=True):
    """Data stored with a Django task for the relay, the thread that sends outbox rows to the cluster.

    The relay may run without the project's settings, and cannot derive this data from the job.
    """

    destination: Destination
    #: How long the row is kept after the task is due. The row maps the result id to the message id.
    keep_seconds: float
    #: The task's `run_after`, with a time zone.
    eta: datetime | None = None
    #: `[args, kwargs]` as JSON text, if a JSON column might change them. PostgreSQL's jsonb sorts keys, rewrites
    #: numbers and refuses NUL.
    arguments: str | None = None
    #: Set only if the column `enqueued_at` may have local time.
    enqueued_at: datetime | None = None


def sent_expiry(eta: datetime | None, keep_seconds: float) -> datetime:
    """Return when the row of a task that is sent now may be deleted."""
    now = datetime.now(UTC)
    start = max(now, eta or now)
    return start + timedelta(seconds=min(keep_seconds, (KEPT_FROM - start).total_seconds() / 2))


def held_warning(table: str) -> str:
    return (
        f"tasks are held in {table}, since another database of their transaction has rolled back, or their process was "
        "killed after its commit: see docs/integrations/django.md#held-and-refused-tasks"
    )


def priority(task_priority: int) -> int:
    """Map Django's 201 priorities (-100 to 100) to raftq's 10 (0 to 9)."""
    return (task_priority + 100) * 10 // 201


def pack(backend: str, job: dict[str, Any], instructions: RelayInstructions) -> tuple[str, dict[str, Any]]:
    """Return the values of the columns `backend` and `job`. Raises ValueError for arguments that are not JSON."""
    args = job.get("args", [])
    kwargs = job.get("kwargs", {})
    text = json.dumps([args, kwargs], allow_nan=False)
    has_nul = r"\u0000" in text.replace(r"\\", "")
    if has_nul or len(kwargs) > 1 or any(isinstance(each, dict | list | float) for each in (*args, *kwargs.values())):
        instructions = msgspec.structs.replace(instructions, arguments=text)
    if has_nul:
        backend += ESCAPED
        job = {key: job[key] for key in job if key not in ("args", "kwargs")}
    return backend, job | {"relay": json.loads(msgspec.json.encode(instructions))}


def unpack(column: Mapping[str, Any]) -> tuple[dict[str, Any], RelayInstructions | None]:
    """Parse the column `job` into the original job and its instructions.

    Rows of raftq 0.4.0 and older have no instructions.
    """
    job = dict(column)
    if "relay" not in job:
        return job, None
    instructions = msgspec.convert(job.pop("relay"), RelayInstructions)
    if instructions.arguments is not None:
        arguments = zip(("args", "kwargs"), json.loads(instructions.arguments), strict=True)
        job |= {name: value for name, value in arguments if value}
    return job, instructions
