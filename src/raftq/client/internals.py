"""Gives `raftq.worker` access to the private members of a client. Programs do not use these functions."""

from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from raftq.client.client import AsyncClient, Queue
from raftq.client.connection.api_request import ApiRequest
from raftq.client.connection.nodes.cluster_identity import ClusterIdentity
from raftq.client.connection.request_headers import RequestHeaders
from raftq.client.connection.request_retries import Patience
from raftq.client.encoding.codec import Codec
from raftq.client.models import EnqueuedMessage, Job, NewMessage
from raftq.client.operations.queues import QueueDetails
from raftq.client.settings import QueueState
from raftq.client.sync import Client

if TYPE_CHECKING:
    from raftq.client.producing.job_poller import ChainPoller, JobPoller


def patience_of(client: AsyncClient) -> Patience:
    return client._patience or Patience()


def codec_of(client: AsyncClient) -> Codec | None:
    return client._coding.codec


def call[T](client: Client, operation: Callable[[AsyncClient], Coroutine[Any, Any, T]]) -> T:
    """Run the operation in the client's background thread, and wait for its result."""
    return client._call(operation)


def acall[T](client: Client, operation: Callable[[AsyncClient], Coroutine[Any, Any, T]]) -> Coroutine[Any, Any, T]:
    """Like `call`, for a task of another event loop."""
    return client._acall(operation)


class AwaitedQueue(Queue):
    """A queue of a blocking client, whose `enqueue` a task of any event loop may await. Use no other method.

    Pass a body that nobody changes, since the client's thread may encode it later.
    """

    def __init__(self, client: Client, name: str) -> None:
        super().__init__(client._wrapped, name)
        self._loop_thread = client._loop

    def _enqueue(self, message: NewMessage) -> Awaitable[EnqueuedMessage]:
        return self._loop_thread.aenqueue(self, message)


def adopt_identity(client: Client, of: AsyncClient) -> None:
    """Let the client's requests name the same worker as those of the other client."""
    client._wrapped._caller.headers.identify(of._caller.headers.plain)


def adopt_nodes(client: Client, of: AsyncClient) -> None:
    """Give the client the nodes that the other client has discovered."""
    client._wrapped._caller.discovery.adopt_nodes(of._caller.discovery)


async def poll_job(client: AsyncClient, poller: JobPoller | ChainPoller, wait_seconds: float) -> Job:
    return await poller.poll(client._read_in_slot, wait_seconds)


async def job_by_external_id(client: AsyncClient, queue: str, external_id: str, task: str) -> Job:
    """Return the task's job without its body. Raises NotFound if the job is unknown."""
    return await client._job_by_external_id(queue, external_id, task)


async def statuses(client: AsyncClient, queue: str, external_ids: Sequence[str], task: str) -> dict[str, Job]:
    """Return the task's job for each external id that the queue knows, without its body."""
    return await client._statuses(queue, external_ids, task)


async def job_states(client: AsyncClient, queue: str, ids: Iterable[str], wait_seconds: float = 0.0) -> list[Job]:
    """Like `jobs`, but only the state and the outcome of each job are set."""
    return await client._job_states(queue, ids, wait_seconds)


async def cancel_chain(client: AsyncClient, queue: str, message_id: str) -> str:
    """Return `dead`, `leased` or `finished`. Raises NotFound if the state of the chain is unknown."""
    return await client._cancel_chain(queue, message_id)


def cluster_of(client: AsyncClient) -> ClusterIdentity:
    return client._caller.discovery.cluster


def headers_of(client: AsyncClient) -> RequestHeaders:
    return client._caller.headers


def has_reached_node(client: AsyncClient) -> bool:
    return client._caller.has_reached_node


def queue_details(client: AsyncClient, queue: str) -> Coroutine[Any, Any, QueueDetails]:
    return client._queue_details(queue)


async def define_if_missing(client: AsyncClient, queue: str, settings: Mapping[str, Any]) -> QueueState:
    """Like `define_queue` with `if_missing`, for callers that deal with differing settings themselves."""
    return await client._define_if_missing(queue, settings)


async def raisable_limits(client: AsyncClient, queue: str) -> list[str]:
    """Return the settings that a worker may raise. The queue need not exist."""
    return await client._raisable_limits(queue)


async def raise_limits(client: AsyncClient, queue: str, limits: Mapping[str, Any]) -> QueueState:
    return await client._raise_limits(queue, limits)


async def declare_settings(client: AsyncClient, queue: str, settings: Mapping[str, Any]) -> dict[str, Any]:
    """Declare or renew the settings that a worker's code needs. The result has `settings`, `missing` and `obstacle`."""
    return await client._declare_settings(queue, settings)


async def exchange[T](client: AsyncClient, request: ApiRequest, kind: type[T], body: Any) -> T:
    """Send a request for which the client has no method, and decode its response as `kind`."""
    return await client._exchange(request, kind, body)
