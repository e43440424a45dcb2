"""kombu's base classes of a transport and a channel, with declarations for mypy.

kombu has no types, and mypy accepts any attribute of a class with an untyped base. The declarations list only what
raftq uses.
"""

from typing import TYPE_CHECKING, Any, ClassVar

if TYPE_CHECKING:
    from kombu import Connection

    class BaseTransport:
        connection_errors: ClassVar[tuple[type[Exception], ...]]
        implements: ClassVar[Any]
        client: Connection

        def __init__(self, client: Connection, **options: Any) -> None: ...

    class BaseChannel: ...

else:
    from kombu.transport.base import StdChannel as BaseChannel
    from kombu.transport.base import Transport as BaseTransport

__all__ = ["BaseChannel", "BaseTransport"]
