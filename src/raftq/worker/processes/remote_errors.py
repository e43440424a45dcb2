"""`RemoteError`: carries an exception to another process, with its class, text, attributes and traceback.

Pickle rebuilds an exception by calling its class with its `args`. That fails for many constructors, and changes the
text if the constructor formats it. So the parts of the exception are sent too.
"""

import traceback
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any, NamedTuple

from raftq.client.encoding.tracebacks import Frame, RemoteCause, cause_of, from_first_own_frame, stacks_of
from raftq.client.errors import is_plain_group, one_line, raw_line, text_of
from raftq.worker.processes.pickling import UnknownErrorClass, safe_pickle, safe_unpickle


class RemoteError(NamedTuple):
    """An exception, in a form that can be sent to another process."""

    pickled: bytes
    parts: _Parts
    #: The result of `raw_line`, by which a faithful copy is recognized.
    line: str
    #: The formatted traceback, and the file and line at which the exception was raised.
    trace: str
    location: str
    stacks: list[list[Frame]]
    cause: str | None

    @classmethod
    def of(cls, error: BaseException) -> RemoteError:
        frames = traceback.extract_tb(error.__traceback__)
        pickled = safe_pickle(error)
        line = raw_line(error)

        # A faithful copy lacks the attributes that the class leaves out of its pickle. Its parts are still needed,
        # since the other process may be unable to import the class.
        copy = safe_unpickle(pickled)
        is_faithful = type(copy) is type(error) and raw_line(copy) == line
        return cls(
            pickled,
            _Parts.of(error, _attributes(copy if is_faithful else error)),
            line,
            _format_trace(error),
            f"{frames[-1].filename}:{frames[-1].lineno}" if frames else "",
            stacks_of(error),
            cause_of(error),
        )

    def error(self) -> BaseException:
        """Return a copy of the exception. Its `__cause__` carries the remote traceback."""
        error = self._copy()
        cause = RemoteTraceback(self.trace, self.location, self.stacks, self.cause)
        object.__setattr__(error, "__cause__", cause)  # the class may be a frozen dataclass
        return error

    def _copy(self) -> BaseException:
        found = safe_unpickle(self.pickled)
        unpickled = found if isinstance(found, BaseException) and _can_be_logged(found) else None
        if unpickled is not None and raw_line(unpickled) == self.line:
            return unpickled

        classes = self.parts.known_classes()
        rebuilt = self.parts.rebuild(classes[0])
        if rebuilt is not None and raw_line(rebuilt) == self.line and _can_be_logged(rebuilt):
            return rebuilt

        # The text of a good copy can differ too, as with the address of an object.
        return self.parts.substitute(classes) if unpickled is None else unpickled


class _Parts(NamedTuple):
    """The parts of an exception. Each is pickled separately, so that one that fails does not affect the others."""

    #: The exception's class and its bases, the nearest first.
    classes: list[bytes]
    name: str
    qualified_name: str
    module: str
    text: str
    is_plain_group: bool
    #: The arguments for the constructor of the nearest built-in class, without the members of a group.
    arguments: list[bytes]
    members: list[RemoteError]
    attributes: dict[str, bytes]

    @classmethod
    def of(cls, error: BaseException, attributes: Iterable[tuple[str, Any]]) -> _Parts:
        kind = type(error)
        members = []
        arguments: tuple[Any, ...]
        if isinstance(error, BaseExceptionGroup):
            arguments = (error.message,)
            members = [RemoteError.of(member) for member in error.exceptions]
        else:
            arguments = tuple(_built_in_base(kind).__reduce__(error)[1])  # unlike `args`, with an OSError's file name

        return cls(
            [safe_pickle(base) for base in kind.__mro__ if issubclass(base, BaseException)],
            kind.__name__,
            kind.__qualname__,
            kind.__module__,
            text_of(error),
            is_plain_group(error),
            [safe_pickle(argument) for argument in arguments],
            members,
            {name: safe_pickle(value) for name, value in attributes},
        )

    def known_classes(self) -> list[type[BaseException]]:
        """Return the classes that this process can import. BaseException is always among them."""
        return [found for found in map(safe_unpickle, self.classes) if isinstance(found, type)]

    def rebuild(self, kind: type[BaseException]) -> BaseException | None:
        """Return an exception of this class without calling the program's constructor, or None if that fails."""
        arguments = [safe_unpickle(argument) for argument in self.arguments]
        if self.members:
            arguments.append([member.error() for member in self.members])

        base = _built_in_base(kind)
        with suppress(Exception):
            error = base.__new__(kind, *arguments)
            base.__init__(error, *arguments)
            for name, value in self.attributes.items():
                object.__setattr__(error, name, safe_unpickle(value))
            return error
        return None

    def substitute(self, classes: list[type[BaseException]]) -> BaseException:
        """Return an exception of a new class with the same name and text, which derives from the known classes."""
        namespace: dict[str, Any] = {"__module__": self.module, "__qualname__": self.qualified_name}
        # Without these two, formatting a traceback would call the class's own `__len__` and `__getattr__`.
        namespace["__bool__"] = lambda _: True
        namespace["__notes__"] = []
        if not self.is_plain_group:  # `one_line` would no longer name the members
            namespace["__str__"] = lambda _: self.text

        own_class = safe_unpickle(self.classes[0])
        for start in range(len(classes)):
            bases = classes[start:]
            if bases[0] is not own_class:
                bases.insert(bases.index(BaseException), UnknownErrorClass)
            with suppress(Exception):  # the class allows no subclass
                if (error := self.rebuild(type(self.name, tuple(bases), namespace))) is not None:
                    return error
        plain: type[Exception] = type(self.name, (Exception, UnknownErrorClass), namespace)
        return plain(self.text)


class RemoteTraceback(RemoteCause):
    """Carries the traceback of an exception from another process, as the `__cause__` of the local exception."""

    def __init__(self, trace: str, location: str, stacks: list[list[Frame]], cause: str | None) -> None:
        super().__init__(trace, location, stacks, cause)
        self.location = location
        self.stacks = stacks
        self.cause = cause

    def __str__(self) -> str:
        return f'\n"""\n{self.args[0]}"""'


def _format_trace(error: BaseException) -> str:
    frames = from_first_own_frame(error)
    try:
        lines = traceback.format_exception(type(error), error, frames)
    except Exception:  # the class's `__getattr__` may raise a KeyError for `__notes__`
        lines = [*traceback.format_tb(frames), one_line(error), "\n"]
    return "".join(lines)


def _can_be_logged(copy: BaseException) -> bool:
    """A method such as `__len__` may need an attribute that has not been pickled."""
    try:
        traceback.format_exception(copy)
    except Exception:
        return False
    return True


def _built_in_base(kind: type[BaseException]) -> type[BaseException]:
    return next(base for base in kind.__mro__ if base.__module__ == "builtins" and issubclass(base, BaseException))


def _attributes(error: BaseException) -> Iterator[tuple[str, Any]]:
    """Yield the attributes in the exception's `__dict__` and `__slots__`."""
    yield from list(vars(error).items())
    with suppress(Exception):
        if isinstance(state := object.__getstate__(error), tuple):
            yield from state[1].items()
