"""Public names for the tests of programs that use raftq: a real node (`Server`), and the `Recorder`, which needs none.

Start with `recorder.py`. The modules `simulated_*.py` run the recorded messages for `Recorder.work`. The names are
imported lazily, since pytest loads `fixtures.py` at every start.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

__all__ = ["RecordedCall", "RecordedMessage", "Recorder", "Server"]

if TYPE_CHECKING:
    from raftq.testing.recorded_call import RecordedCall
    from raftq.testing.recorded_message import RecordedMessage
    from raftq.testing.recorder import Recorder
    from raftq.testing.server import Server
else:
    _MODULES = {
        "RecordedCall": "recorded_call",
        "RecordedMessage": "recorded_message",
        "Recorder": "recorder",
        "Server": "server",
    }

    def __getattr__(name: str) -> Any:
        if name not in _MODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

        module = import_module(f"{__name__}.{_MODULES[name]}")
        return globals().setdefault(name, getattr(module, name))

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})
