"""Responds to the requests that read or change a job or a batch, from the simulated cluster of a `Recorder`."""

import asyncio
import json
import re
from collections.abc import Callable, Container, Sequence
from typing import Any
from urllib.parse import parse_qsl

from raftq.client.errors import BatchCancelled, Refused
from raftq.client.models import BatchCancellation, BatchResults, BatchState, Cancelled, RescheduledMessage
from raftq.requests import UNKNOWN_EXTERNAL_ID
from raftq.testing.recorded_message import RecordedMessage
from raftq.testing.simulated_chains import CHAIN_HINT, cancel_chain, chain_status
from raftq.testing.simulated_cluster import Job, SimulatedBatch, SimulatedCluster
from raftq.testing.simulated_namespaces import Key
from raftq.worker.tasks.handler import KEEPS_RESULT

#: A long poll is held for this long in real time, so that other tasks and threads of the test can run the handlers. Its
#: caller then polls again.
POLL_SECONDS = 0.01
#: After this many long polls without a change or a running handler, the test is taken to wait forever.
IDLE_POLLS_MAX = 1000


class _RecordedIds:
    """The ids of the messages of one queue that are still recorded."""

    def __init__(self, cluster: SimulatedCluster, queue: Key) -> None:
        self._cluster = cluster
        self._queue = queue

    def __contains__(self, message_id: object) -> bool:
        message = self._cluster.index.find(str(message_id))
        return message is not None and self._cluster.names.queue_of(message) == self._queue


class SimulatedRoutes:
    """The routes raise `Refused` where a node would refuse the request. `messages` returns the recorder's list."""

    def __init__(self, cluster: SimulatedCluster, messages: Callable[[], list[RecordedMessage]]) -> None:
        self._cluster = cluster
        self._messages = messages
        #: Path of a long poll -> its last response, and how often that response was repeated.
        self._polls: dict[str, tuple[Any, int]] = {}
        #: Pattern of the method and path -> handler, which gets the queue or batch, the other groups, and the query.
        self._routes: dict[str, Any] = {
            r"GET /v1/queues/([^/]+)/messages/([^/]+)": self._read_job,
            r"GET /v1/queues/([^/]+)/jobs": self._read_jobs,
            r"GET /v1/queues/([^/]+)/jobs/lookup": self._look_up_job,
            r"GET /v1/queues/([^/]+)/jobs/external": self._find_by_external_id,
            r"GET /v1/queues/([^/]+)/jobs/external/statuses": self._read_statuses,
            r"POST /v1/queues/([^/]+)/messages/([^/]+)/cancel": self._cancel_job,
            r"GET /v1/batches/([^/]+)": self._read_batch,
            r"GET /v1/batches/([^/]+)/results": self._read_results,
            r"POST /v1/batches/([^/]+)/cancel": self._cancel_batch,
        }

    async def respond(self, method: str, target: str, namespace: str | None) -> Any:
        """Return the response to a request for a path with its query, or None if there is no such route."""
        path, _, query_text = target.partition("?")
        query = dict(parse_qsl(query_text))
        for pattern, route in self._routes.items():
            if found := re.fullmatch(pattern, f"{method} {path}"):
                if wait_seconds := float(query.get("wait", 0)):
                    await asyncio.sleep(min(wait_seconds, POLL_SECONDS))
                self._catch_up()
                name, *others = found.groups()
                response = route(self._cluster.names.key(namespace, name), *others, query)
                if wait_seconds:
                    self._count_poll(path, response)
                return response
        return None

    def batch_state(self, key: Key) -> BatchState:
        self.store_messages()
        batch = self._batch(key)
        outcomes = [part.outcome for part in batch.parts]
        letters = [part.awaited_dead_letter for part in batch.parts if part.outcome is None]
        dead = [letter.message.queue or "" for letter in letters if letter is not None]
        running_state = "closed" if batch.is_closed else "open"
        state = running_state if batch.ended_at_ms is None else "done"
        return BatchState(
            name=key.name,
            state="failed" if batch.has_failed else state,
            parts=len(outcomes),
            left=outcomes.count(None),
            dead_letters=len(dead),
            dead_letter_queues=sorted(set(dead)),
            acked=outcomes.count("acked"),
            cancelled=outcomes.count("cancelled"),
            lost=outcomes.count("lost"),
            created_at_ms=batch.created_at_ms,
            ended_at_ms=batch.ended_at_ms,
            cancelled_by="" if batch.is_cancelled else None,
            failed_part=batch.failed_part,
        )

    def check_creation(self, key: Key) -> None:
        batch = self._cluster.find_batch(key)
        if batch is not None and batch.has_failed and batch.ended_at_ms is None:
            raise _not_closed_in_time()

    def close_batch(self, key: Key) -> None:
        batch = self._cluster.find_batch(key)
        if batch is not None and batch.has_failed:
            raise _not_closed_in_time()
        self._cluster.close_batch(key)

    def check_parts(self, messages: Sequence[RecordedMessage]) -> None:
        for message in messages:
            if (batch := self._cluster.batch_of(message)) is not None and batch.is_cancelled:
                cause = "" if batch.failed_part is None else ", because a part has failed"
                detail = f"The batch {message.batch} was cancelled{cause}."
                fields = {"title": "conflict", "detail": detail, "reason": "batch_ended", "batch_cancelled": True}
                raise BatchCancelled(409, fields)
            if self._is_late(message):
                self._cluster.unsimulated.refuse(f"a new part of the batch {message.batch}", "the batch has ended")
            self.check_parts(message.then)

    def _is_late(self, message: RecordedMessage) -> bool:
        """Return whether the message's batch has ended. A node still accepts the duplicate of a part."""
        batch = self._cluster.batch_of(message)
        if batch is None or not batch.is_complete:
            return False
        self.store_messages()  # the last part may have added another
        is_duplicate = message.dedup_id and any(part.message.dedup_id == message.dedup_id for part in batch.parts)
        return batch.is_complete and not is_duplicate

    def store_messages(self) -> None:
        self._cluster.store_messages(self._messages())

    def _catch_up(self) -> None:
        """Do what a cluster does without a worker: store the recorded messages, and complete batches."""
        self.store_messages()
        self._messages().extend(self._cluster.complete_batches())

    def _count_poll(self, path: str, response: Any) -> None:
        last, count = self._polls.pop(path, (None, 0))
        count = count + 1 if response == last and not self._cluster.leases else 0
        if count >= IDLE_POLLS_MAX:
            raise RuntimeError(f"{path} does not change, since no handler runs: call recorder.work(worker)")
        self._polls[path] = response, count

    def _ids(self, queue: Key) -> Container[str]:
        self._cluster.index.update(self._messages())
        return _RecordedIds(self._cluster, queue)

    def _read_job(self, queue: Key, message_id: str, query: dict[str, str]) -> dict[str, Any]:
        status = self._cluster.status(message_id) if message_id in self._ids(queue) else None
        if status is None or ("wait" not in query and "ended_at_ms" in status):
            detail = f"There is no message {message_id} in {queue.name}."
            raise Refused(404, {"title": "no such message", "detail": detail})
        return chain_status(self._cluster, self._cluster.job(message_id)) if "chain" in query else status

    def _read_jobs(self, queue: Key, query: dict[str, str]) -> dict[str, Any]:
        known = self._ids(queue)
        omitted: dict[str, Any] = {"body": None, "attributes": {}}
        return {
            "jobs": [
                self._cluster.status(name) | omitted if name in known else {"id": name, "state": "unknown"}
                for name in query["ids"].split(",")
            ]
        }

    def _look_up_job(self, queue: Key, query: dict[str, str]) -> dict[str, Any]:
        """The simulation drops and replaces no message, and has no dedup window. So this warns, as a delivery does."""
        option = "dedup_id" if "dedup_id" in query else "replace_key"
        self._cluster.unsimulated.warn([option], f"messages in {queue.name}")
        known = self._ids(queue)
        with_key = [message for message in self._cluster.index.with_key(option, query[option]) if message.id in known]

        for message in with_key if option == "dedup_id" else with_key[-1:]:
            status = self._cluster.status(message.id)
            has_wanted_mode = query.get("dedup_until") in (None, message.dedup_until)
            has_started = message.dedup_until == status["state"] == "leased"
            is_cancelled = message.dedup_until == "done" and status.get("cancelled")
            has_given_up_id = option == "dedup_id" and (has_started or is_cancelled)
            is_unfinished = "ended_at_ms" not in status and status["dead_letter"] is None
            if is_unfinished and has_wanted_mode and not has_given_up_id:
                return {"job": status}
        return {"job": None}

    def _find_by_external_id(self, queue: Key, query: dict[str, str]) -> dict[str, Any]:
        if status := self._named_status(queue, query["external_id"], query["task"], self._ids(queue)):
            return status
        raise Refused(404, {"title": "no such message", "detail": UNKNOWN_EXTERNAL_ID})

    def _read_statuses(self, queue: Key, query: dict[str, str]) -> dict[str, Any]:
        known = self._ids(queue)
        statuses = (self._named_status(queue, each, query["task"], known) for each in json.loads(query["external_ids"]))
        return {"jobs": [status and status | {"body": None} for status in statuses]}

    def _named_status(self, queue: Key, external_id: str, task: str, known: Container[str]) -> dict[str, Any] | None:
        cluster = self._cluster
        if message := cluster.external_ids.find(queue, external_id, task, known):
            has_results = queue in cluster.result_queues or cluster.settings_of(message).get("result_seconds")
            if has_results or KEEPS_RESULT in message.attributes or cluster.pending(message) is not None:
                return cluster.status(message.id)
        return None

    def reschedule(self, queue: Key, message_id: str, delay_seconds: float) -> RescheduledMessage:
        self._catch_up()
        status = self._read_job(queue, message_id, {})
        job = self._cluster.job(message_id)
        if status["state"] != "delayed":
            reason = status["state"]
            detail = f"The message is {reason}, and only a delayed message can be rescheduled."
        elif status["waiting"]:
            reason = "waits_for_signal"
            detail = "The message waits for a signal, and its timeout cannot be rescheduled."
        elif not self._cluster.reschedule(job, delay_seconds):
            reason = "expires_first"
            detail = "The message would never run, because it expires first."
        else:
            return RescheduledMessage(due_ms=self._cluster.wall_ms(job.due_seconds))
        raise Refused(409, {"title": "conflict", "detail": detail, "reason": reason})

    def skip_failed(self, queue: Key, group: str | None, failed_message: str | None) -> None:
        if not self._cluster.pauses.skip_failed(queue, group, failed_message):
            detail = f"The group is not stopped at {failed_message}, so nothing was skipped."
            raise Refused(409, {"title": "conflict", "detail": detail})

    def _cancel_job(self, queue: Key, message_id: str, query: dict[str, str]) -> Cancelled:
        status = self._read_job(queue, message_id, {"wait": "0"})
        job = self._cluster.job(message_id)
        if "chain" in query:
            return Cancelled(state=cancel_chain(self._cluster, job, self._cancel))
        if status["state"] == "acked":
            hint = CHAIN_HINT if job.sent else ""
            raise Refused(409, {"title": "conflict", "detail": f"The work on this message is done already.{hint}"})
        return Cancelled(state=self._cancel(job))

    def _cancel(self, job: Job) -> str:
        """Return the job's state after its cancellation."""
        self._messages().extend(self._cluster.cancel(job))
        self._catch_up()
        return "leased" if job in self._cluster.leases else "dead"

    def _batch(self, key: Key) -> SimulatedBatch:
        if (batch := self._cluster.find_batch(key)) is None:
            detail = f"There is no batch {key.name}: create it with PUT /v1/batches/{key.name}."
            raise Refused(404, {"title": "no such batch", "detail": detail})
        return batch

    def _read_batch(self, key: Key, _query: dict[str, str]) -> BatchState:
        return self.batch_state(key)

    def _cancel_batch(self, key: Key, _query: dict[str, str]) -> BatchCancellation:
        self._batch(key)
        self._messages().extend(self._cluster.cancel_batch(key))
        self._catch_up()
        return BatchCancellation(batch=self.batch_state(key))

    def _read_results(self, key: Key, _query: dict[str, str]) -> BatchResults:
        batch = self._batch(key)
        state = self.batch_state(key).state
        if state != "done":
            detail = f"The batch is {state}, not done: call recorder.work(worker)."
            raise Refused(409, {"title": "conflict", "detail": detail, "reason": "not_done"})
        if not batch.keeps_results:
            detail = "The results are not kept any more: give the batch longer result_seconds."
            raise Refused(409, {"title": "conflict", "detail": detail, "reason": "results_expired"})
        return BatchResults(results=[part.result for part in batch.parts])


def _not_closed_in_time() -> Refused:
    detail = "The batch was not closed in time, and has failed."
    return Refused(409, {"title": "conflict", "detail": detail, "reason": "batch_ended"})
