"""The attributes that a ReceiveMessage asks for. Its lists of names may be huge, so they are read once, in steps."""

from typing import Final

from raftq.api.sqs.shapes import MessageAttributeValue, ReceiveMessageRequest
from raftq.api.state.loop_throttle import Steps

_STEP_NAMES: Final = 5_000


class WantedAttributes:
    __slots__ = ("_names", "_prefix_lengths", "system")

    def __init__(self) -> None:
        #: The names of the system attributes, in lower case.
        self.system: set[str] = set()
        self._names: set[str] = set()
        self._prefix_lengths: set[int] = set()

    def read(self, params: ReceiveMessageRequest) -> Steps[None]:
        for names, add in (
            (params.AttributeNames, self._add_system),
            (params.MessageSystemAttributeNames, self._add_system),
            (params.MessageAttributeNames, self._add),
        ):
            if names:
                for start in range(0, len(names), _STEP_NAMES):
                    if start:
                        yield
                    add(names[start : start + _STEP_NAMES])

    def _add_system(self, names: list[str]) -> None:
        self.system.update(map(str.lower, names))

    def _add(self, names: list[str]) -> None:
        self._names.update(names)
        self._prefix_lengths.update(len(name) - len(".*") for name in names if name.endswith(".*"))

    def select(self, attributes: dict[str, MessageAttributeValue]) -> dict[str, MessageAttributeValue]:
        """`a.*` selects all names that begin with `a`; `All`, `*` and `.*` select all."""
        if not self._names.isdisjoint(("All", "*", ".*")):
            return attributes
        return {name: value for name, value in attributes.items() if self._is_wanted(name)}

    def _is_wanted(self, name: str) -> bool:
        return name in self._names or any(f"{name[:length]}.*" in self._names for length in self._prefix_lengths)
