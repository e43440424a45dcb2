"""kombu's entry point. A `Transport` is one connection: it creates channels, and delivers their messages to Celery."""

import asyncio
import os
import sys
import time
from typing import Any, Final

from kombu import Connection

from raftq.celery import supported_version
from raftq.celery.broker import CONNECTION_ERRORS, broker_for
from raftq.celery.channel import EXCHANGE_TYPES, Channel, Declarations
from raftq.celery.inbox import Inbox
from raftq.celery.kombu_bases import BaseTransport
from raftq.celery.settings import DEFAULT_PORT, read_settings
from raftq.client.errors import OutcomeUnknown, Unavailable

#: Celery's event loop gets control back after this time. The pool `solo` runs a task during its delivery, and needs the
#: loop to ack that task and to shut down.
_DELIVERY_SECONDS_MAX: Final = 0.01
#: Celery's and kombu's defaults of `broker_connection_timeout`. They are too short to get past a frozen node.
_DEFAULT_CONNECT_SECONDS: Final = (4, 5)


class Transport(BaseTransport):
    driver_type = driver_name = "raftq"
    default_port = DEFAULT_PORT
    connection_errors = recoverable_connection_errors = (*BaseTransport.connection_errors, *CONNECTION_ERRORS)
    implements = BaseTransport.implements.extend(asynchronous=True, exchange_type=EXCHANGE_TYPES)

    def __init__(self, client: Connection, **options: Any) -> None:
        super().__init__(client, **options)
        self._settings = read_settings(client)
        self._declared = Declarations()
        self.channels: list[Channel] = []
        #: None on a connection that only sends.
        self.inbox: Inbox | None = None
        self._hub: Any = None
        self._inbox_pid: int | None = None
        if "celery.app.trace" in sys.modules and supported_version.is_supported():  # this process may run tasks
            from raftq.celery import worker_hooks

            worker_hooks.install()

    def establish_connection(self) -> Transport:
        """Make one small request, because health checks rely on `ensure_connection`."""
        broker = broker_for(self._settings)
        seconds = self.client.connect_timeout

        async def check() -> None:
            try:
                async with asyncio.timeout(None if not seconds or seconds in _DEFAULT_CONNECT_SECONDS else seconds):
                    await broker.client.read("/v1/cluster", dict[str, Any])
            except TimeoutError:
                raise Unavailable(f"no node responded within broker_connection_timeout, {seconds:g} s") from None

        # kombu reconnects while it handles the error of a publish, and then reports only the error of this request.
        handled = sys.exception()
        try:
            broker.run(check())
        except Unavailable as error:
            if isinstance(handled, OutcomeUnknown):
                raise OutcomeUnknown(str(handled)) from error
            raise
        return self

    def qos_semantics_matches_spec(self, _connection: Transport) -> bool:
        """Only a worker asks this, before it consumes. No signal of Celery covers all pools and embedded workers."""
        supported_version.check_worker()
        return True

    def create_channel(self, _connection: Transport) -> Channel:
        self.channels.append(channel := Channel(self, self._settings, self._declared))
        return channel

    def open_inbox(self) -> Inbox:
        if self.inbox is None:
            pid = os.getpid()
            self.inbox = Inbox()
            self._inbox_pid = pid
        return self.inbox

    def register_with_event_loop(self, _connection: Transport, loop: Any) -> None:
        inbox = self.open_inbox()
        self._hub = loop

        def deliver() -> None:
            deadline = time.monotonic() + _DELIVERY_SECONDS_MAX
            while inbox.deliver_next() and time.monotonic() < deadline:
                pass

        loop.add_reader(inbox.fileno(), deliver)

    def drain_events(self, _connection: Transport, timeout: float | None = None) -> None:
        """Deliver one message. At the prefetch limit, return without one, so that the caller can ack."""
        inbox = self.open_inbox()
        start = time.monotonic()
        while not inbox.deliver_next():
            if not inbox.wait(None if timeout is None else max(start + timeout - time.monotonic(), 0)):
                raise TimeoutError
            if any(channel.receiver.awaits_settlements for channel in self.channels):
                inbox.deliver_next()
                return

    def close_connection(self, _connection: Transport) -> None:
        for channel in list(self.channels):
            channel.close()
        self._declared.close(self._settings)
        if self.inbox is not None and self._inbox_pid == os.getpid():  # a forked child shares its parent's poller
            if self._hub is not None:
                self._hub.remove(self.inbox.fileno())
            self.inbox.close()
            self.inbox = self._hub = None
