"""Streams a large response, such as a backup, from one of the URLs that the client was created with."""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Mapping

from raftq.client.connection import retry_state
from raftq.client.connection.api_request import AttemptFailure
from raftq.client.connection.http.transport import Exchange, Lost, NotSent, Response
from raftq.client.connection.request_retries import RequestSender
from raftq.client.connection.response_outcomes import classify_response
from raftq.client.errors import Refused, Unavailable
from raftq.client.models import Cluster
from raftq.common.urls import without_path


class DownloadFailed(Unavailable):
    """A node that runs did not send all of a download."""


async def download(
    sender: RequestSender,
    path: str,
    headers: Mapping[str, str],
    read_timeout_seconds: float,
    on_chunk: Callable[[bytes], Awaitable[None]],
) -> tuple[str, Response]:
    """Send a GET request, and stream the response body to `on_chunk`.

    The URLs that the client was created with are tried in order, until a node responds and does not refuse the
    request. Nodes without a leader come last, because their data may be old. Returns that node's URL and the
    response. If no node responds, but one is only silent, they are asked again until the timeout. A
    download that has started is not retried. Raises Refused, DownloadFailed or Unavailable.
    """
    sender.loop.enter()
    deadline = retry_state.loop_time() + sender.patience.timeout_seconds
    for delay in sender.patience.delays():
        outcome = await _download_from_seeds(sender, path, headers, read_timeout_seconds, on_chunk)
        if not isinstance(outcome, AttemptFailure):
            return outcome

        is_out_of_time = retry_state.loop_time() + delay >= deadline
        if is_out_of_time or not outcome.is_silent or sender.loop.is_closed:
            raise Unavailable(outcome.reason)
        await asyncio.sleep(delay)
    raise AssertionError("delays never end")


async def _download_from_seeds(
    sender: RequestSender,
    path: str,
    headers: Mapping[str, str],
    read_timeout_seconds: float,
    on_chunk: Callable[[bytes], Awaitable[None]],
) -> tuple[str, Response] | AttemptFailure:
    """Try each URL once. If no node has responded, return a failed probe, if possible of a silent node."""
    error: Refused | Unavailable | None = None
    failed_probes: list[AttemptFailure] = []
    candidates = deque((url, True) for url in sender.discovery.seeds)
    while candidates:
        url, needs_leader = candidates.popleft()
        found = await _get_cluster_at_seed(sender, url)
        if isinstance(found, AttemptFailure):
            failed_probes.append(found)
            continue
        if isinstance(found, Refused):
            error = error or found
            continue

        # `get_cluster` may have found that the configured URL has a wrong path, and removed that path
        url = url if url in sender.discovery.seeds else without_path(url)
        if needs_leader and found.leader is None:
            candidates.append((url, False))
            continue
        try:
            exchange = Exchange("GET", url + path, {**sender.headers.plain, **headers}, None, read_timeout_seconds)
            response = await sender.transport.receive(exchange, on_chunk)
        except NotSent as failure:
            raise Unavailable(f"{url}: {failure}") from failure
        except Lost as failure:
            if isinstance(failure.__cause__, TimeoutError):
                raise DownloadFailed(f"{url} sent nothing for {read_timeout_seconds:g} seconds") from failure
            raise DownloadFailed(f"the connection to {url} ended early") from failure
        outcome = classify_response(response, url)
        if isinstance(outcome, Response):
            return url, outcome
        error = outcome if isinstance(outcome, Refused) else Unavailable(outcome.reason)

    if error is not None:
        raise error
    return next((probe for probe in failed_probes if probe.is_silent), failed_probes[0])


async def _get_cluster_at_seed(sender: RequestSender, url: str) -> Cluster | Refused | AttemptFailure:
    """Like `get_cluster`, but wait as long as an attempt, and also if the client is about to follow."""
    seconds = max(sender.patience.look_seconds, min(sender.patience.attempt_seconds, sender.patience.timeout_seconds))
    found = await sender.watch.get_cluster(url, seconds)
    if not (isinstance(found, AttemptFailure) and found.is_from_stranger):
        return found

    await sender.watch.succession.wait(2 * sender.patience.attempt_seconds)
    return await sender.watch.get_cluster(url, seconds)
