"""Registers `raftq://` and `raftqs://` with kombu, so that a Celery application needs no import.

kombu has no entry points for transports, but it loads those for serializers when it is imported. So every program that
uses kombu runs this module, which must stay cheap, and must never raise.
"""

from contextlib import suppress
from typing import Final

#: The value of the entry point. Without an encoder and a decoder, kombu can neither send nor accept this content type.
NO_SERIALIZER: Final = (None, None, "application/x-raftq-unused")

with suppress(Exception):  # if kombu moves its table, programs with other brokers must keep working
    from kombu.transport import TRANSPORT_ALIASES

    TRANSPORT_ALIASES["raftq"] = TRANSPORT_ALIASES["raftqs"] = "raftq.celery.transport:Transport"

    # The client needs this small module, which cannot be imported after the main thread has ended. A program may send
    # its first task that late, from another thread or an exit handler.
    import concurrent.futures.thread  # noqa: F401
