"""The main program of the lease guard. Its parent process is the client.

`guard.py` starts this program. It imports only the standard library, and little of that until it has to extend a lease.
The two processes share memory with one record for each message that the parent holds. Each process writes only its own
fields, and reads the other's. JSON lines on standard input tell the guard how to reach the cluster.
"""

import mmap
import os
import select
import struct
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, NamedTuple

#: How long this process extends the leases of a blocked parent process, if the job has no timeout of its own.
SILENT_SECONDS_MAX = 1800.0
#: This process extends a lease when less than REMAINING_FRACTION of the lease duration is left, and the parent process
#: has sent no heartbeat for SILENT_FRACTION of that duration. A responsive parent would have extended the lease long
#: before.
REMAINING_FRACTION = 0.5
SILENT_FRACTION = 0.25
#: If the parent process is blocked before it has read the response to a lease request, this process releases the leased
#: messages when less than this fraction of the lease duration is left. The fraction is below 0.5 because the parent
#: extends any lease that is more than half over before using it. That extension fails, so the parent notices the
#: release.
UNREAD_REMAINING_FRACTION = 0.4
#: How many times this process checks the leases within the duration of the shortest lease.
CHECKS_PER_LEASE = 12
#: This process keeps the stderr of its parent open, so it must notice soon that the parent has exited.
CHECK_SECONDS_MAX = 1.0
#: A shorter block of the parent process is logged only by the parent, after its end.
WARNING_SECONDS_MIN = 10.0
#: Maximum timeout of a request to a node.
REQUEST_TIMEOUT_SECONDS_MAX = 5.0
#: A node refuses a request with more receipts.
RECEIPTS_MAX = 1000
#: A node may first report an epoch of attempts that is itself outdated.
EPOCH_CORRECTIONS_MAX = 3

#: Header of the shared memory: the monotonic time of the parent's last heartbeat, and the offset at which the used
#: records end.
HEADER = struct.Struct("<dQ")
#: The shared memory has one record per lease. The parent process writes these fields of it (`HELD`):
#: - a unique number of the lease, or 0 if the record is unused
#: - the monotonic time at which the lease expires
#: - the monotonic time after which it is no longer extended, or 0 if the job has no timeout
#: - the lease duration in seconds
#: - the length of the text that follows, at most TEXT_BYTES
#: The text is the queue name, a space and the receipt. A pending lease request has its JSON instead of a receipt.
TEXT_BYTES = 440
HELD = struct.Struct("<QdddH")
#: Fields that this process writes in a lease's record in shared memory, at byte EXTENDED_AT: the lease number, and the
#: monotonic time until which it has extended the lease.
EXTENDED = struct.Struct("<Qd")
EXTENDED_AT = 496
RECORD_BYTES = 512
#: The memory begins with this many records, of which the header takes one, and grows in steps of as many.
RECORDS = 1024
MEMORY_BYTES = RECORD_BYTES * RECORDS


class OverdueLease(NamedTuple):
    """A lease that the parent process should have extended by now."""

    offset: int
    number: int
    queue: str
    receipt: str
    lease_seconds: float

    @property
    def is_request(self) -> bool:
        return self.receipt.startswith("{")


def overdue_leases(memory: mmap.mmap, now: float) -> Iterator[OverdueLease]:
    heartbeat_at, end = HEADER.unpack_from(memory)
    for offset in range(RECORD_BYTES, min(end, len(memory)), RECORD_BYTES):
        number, until, limit, lease_seconds, length = HELD.unpack_from(memory, offset)
        if not number or now > (limit or heartbeat_at + SILENT_SECONDS_MAX):
            continue
        extended_number, extended_until = EXTENDED.unpack_from(memory, offset + EXTENDED_AT)
        left = (max(until, extended_until) if extended_number == number else until) - now
        if left < lease_seconds * REMAINING_FRACTION and now - heartbeat_at > lease_seconds * SILENT_FRACTION:
            text_at = offset + HELD.size
            queue, _, receipt = memory[text_at : text_at + length].decode().partition(" ")
            found = OverdueLease(offset, number, queue, receipt, lease_seconds)
            if left < lease_seconds * UNREAD_REMAINING_FRACTION or not found.is_request:
                yield found


def blocked_since(memory: mmap.mmap, now: float) -> float | None:
    """Return the time of the parent's last heartbeat, if the parent holds messages and its heartbeat is overdue."""
    heartbeat_at, end = HEADER.unpack_from(memory)
    if now - heartbeat_at < WARNING_SECONDS_MIN:
        return None
    for offset in range(RECORD_BYTES, min(end, len(memory)), RECORD_BYTES):
        number, _, _, lease_seconds, length = HELD.unpack_from(memory, offset)
        text_at = offset + HELD.size
        is_request = b" {" in memory[text_at : text_at + length]
        if number and not is_request and now - heartbeat_at > lease_seconds * SILENT_FRACTION:
            return float(heartbeat_at)
    return None


def _print_warning(line_format: str, process: int, seconds: float) -> None:
    """Write in a thread, so that a full pipe cannot delay the extension of leases."""
    import threading

    text = (
        f"the event loop of process {process} has been blocked for {seconds:.0f} s, which stops all its queues. "
        f"If an async handler makes a blocking call, remove `async`. `py-spy dump --pid {process}` shows the call"
    )
    line = time.strftime(line_format, time.gmtime()).replace("MESSAGE", text)
    threading.Thread(target=os.write, args=(2, f"{line}\n".encode()), daemon=True).start()


class Guard:
    """descriptor: of the file with the shared memory."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._memory = mmap.mmap(descriptor, 0)
        #: The latest configuration that the parent process sent on standard input.
        self._access: dict[str, Any] = {}
        #: Numbers of the leases that need no more attention: leases that a node refused to extend, and lease requests
        #: whose messages this process has already released.
        self._gone: set[int] = set()
        #: The parts of the header `Rq-Attempt`, see `connection/attempt_ids.py`.
        self._epoch = 0
        self._attempt_id = os.urandom(8).hex()
        self._attempt_number = 0
        #: The start of the parent's block at the last check, and the start of the last block that was reported.
        self._blocked_since: float | None = None
        self._reported_since: float | None = None

    def run(self) -> None:
        """Check the leases periodically, until the parent process has exited."""
        line = b""
        while True:
            lease_seconds = self._access.get("lease_seconds", 1.0)
            if select.select([0], [], [], min(lease_seconds / CHECKS_PER_LEASE, CHECK_SECONDS_MAX))[0]:
                read = os.read(0, 65536)
                if not read:
                    return
                *lines, line = (line + read).split(b"\n")
                if lines:
                    import json

                    self._access = json.loads(lines[-1])
            # End of input is not enough to detect the parent's exit, since a process that the parent forked may hold
            # the pipe open. So also check the parent's pid.
            if self._access and os.getppid() != self._access["process"]:
                return
            if self._access and not _is_stopped(self._access["process"]):
                with suppress(Exception):  # an unexpected response from a node must not crash this process
                    self._handle_overdue()
                    self._report_block()

    def _report_block(self) -> None:
        """Warn once for each block. Two checks must see it, because a resumed parent has an old heartbeat too."""
        now = time.monotonic()
        since = blocked_since(self._memory, now)
        is_new = since == self._blocked_since and since != self._reported_since
        self._blocked_since = since
        if since is not None and is_new and self._access["warning_format"]:
            self._reported_since = since
            _print_warning(self._access["warning_format"], self._access["process"], now - since)

    def _handle_overdue(self) -> None:
        _, end = HEADER.unpack_from(self._memory)
        if end > len(self._memory):
            self._memory = mmap.mmap(self._descriptor, 0)

        grouped: dict[tuple[str, float], list[OverdueLease]] = {}
        for lease in overdue_leases(self._memory, time.monotonic()):
            if lease.number in self._gone:
                continue
            if lease.is_request:
                self._release_unread(lease)
            else:
                grouped.setdefault((lease.queue, lease.lease_seconds), []).append(lease)
        for (queue, lease_seconds), leases in grouped.items():
            for first in range(0, len(leases), RECEIPTS_MAX):
                self._extend(queue, lease_seconds, leases[first : first + RECEIPTS_MAX])

    def _extend(self, queue: str, lease_seconds: float, leases: list[OverdueLease]) -> None:
        sent = time.monotonic()
        receipts = [lease.receipt for lease in leases]
        response_body = self._request(queue, "extend", lease_seconds, receipts=receipts, lease_seconds=lease_seconds)
        if response_body is not None:
            for lease, result in zip(leases, response_body["results"], strict=True):
                if result["status"] == "done":
                    EXTENDED.pack_into(self._memory, lease.offset + EXTENDED_AT, lease.number, sent + lease_seconds)
                else:
                    self._gone.add(lease.number)

    def _release_unread(self, request: OverdueLease) -> None:
        """Release the messages of a lease request whose response the blocked parent process has not read.

        To learn their receipts, this process repeats the request with the same request id.
        """
        import json

        leased = self._request(request.queue, "lease", request.lease_seconds, **json.loads(request.receipt))
        if leased is not None:
            self._gone.add(request.number)
            receipts = [message["receipt"] for message in leased["messages"]]
            is_unread = HELD.unpack_from(self._memory, request.offset)[0] == request.number
            if receipts and is_unread:
                self._request(request.queue, "release", request.lease_seconds, receipts=receipts)

    def _request(self, queue: str, verb: str, lease_seconds: float, /, **body: Any) -> dict[str, Any] | None:
        """POST the request to each node in turn. Return the first successful response, or None.

        A node that fails is tried last from then on. Otherwise a silent node would cost one timeout for each queue, and
        the leases of the last queues would expire meanwhile.
        """
        import http.client
        import json

        seconds = min(REQUEST_TIMEOUT_SECONDS_MAX, lease_seconds / 4)
        nodes = self._access["nodes"]
        for url in list(nodes):
            with suppress(OSError, http.client.HTTPException, ValueError):
                status, response_body = self._attempt(url, f"/v1/queues/{queue}/{verb}", json.dumps(body), seconds)
                if status == 200:
                    found: dict[str, Any] = json.loads(response_body)
                    return found
            nodes.remove(url)
            nodes.append(url)
        return None

    def _attempt(self, url: str, path: str, body: str, seconds: float) -> tuple[int, bytes]:
        """POST a request that revokes the attempts since the last success. Repeat it if its epoch is outdated."""
        import json

        for _ in range(EPOCH_CORRECTIONS_MAX):
            headers = {"Rq-Attempt": f"{self._epoch}-{self._attempt_id}-{self._attempt_number}"}
            self._attempt_number += 1
            status, response_body = self._post(url, path, body, seconds, headers)
            if status != 412:
                break
            self._epoch = json.loads(response_body).get("epoch", 0)
        if status == 200:
            self._attempt_id = os.urandom(8).hex()
            self._attempt_number = 0
        return status, response_body

    def _post(self, url: str, path: str, body: str, seconds: float, headers: dict[str, str]) -> tuple[int, bytes]:
        import http.client
        from urllib.parse import urlsplit

        node = urlsplit(url)
        assert node.hostname is not None
        if node.scheme == "https":
            context = _ssl_context(self._access["ca_file"])
            connection: http.client.HTTPConnection = http.client.HTTPSConnection(
                node.hostname, node.port, timeout=seconds, context=context
            )
        else:
            connection = http.client.HTTPConnection(node.hostname, node.port, timeout=seconds)
        try:
            connection.request("POST", node.path + path, body, self._access["headers"] | headers)
            response = connection.getresponse()
            return response.status, response.read()
        finally:
            connection.close()


def _ssl_context(ca_file: str | None) -> Any:
    import ssl

    if ca_file is None:
        context = ssl.create_default_context()
    else:
        with open(ca_file, "rb") as file:  # noqa: PTH123 - pathlib is large
            data = file.read()
        text = data.decode("utf-16" if data[:2] in (b"\xff\xfe", b"\xfe\xff") else "utf-8", "ignore")
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(cadata=text.encode("ascii", "ignore").decode())  # raises for an empty file
    # The same flags as in `tls_trust.py`. This process cannot import that module, since it runs with the standard
    # library only.
    context.verify_flags = (context.verify_flags | ssl.VERIFY_X509_PARTIAL_CHAIN) & ~ssl.VERIFY_X509_STRICT
    return context


def _is_stopped(process: int) -> bool:
    """Return whether a signal such as SIGSTOP has suspended the process (Linux only).

    The leases of a suspended parent process are not extended, so that other workers get its messages.
    """
    try:
        with open(f"/proc/{process}/stat", "rb") as file:  # noqa: PTH123 - pathlib is large
            return file.read().rpartition(b") ")[2][:1] == b"T"
    except OSError:
        return False


if __name__ == "__main__":
    Guard(int(sys.argv[1])).run()
