"""What one program has seen, in a form that repeats from run to run."""

import dataclasses
import logging
import re
import time
import warnings
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import contextmanager

import pydantic

import raftq

_YEAR = time.gmtime().tm_year
#: Addresses, the random ids of LangChain, and values that depend on the clock.
_UNSTABLE = re.compile(
    rf"0x[0-9a-f]+|lc_[0-9a-f-]{{36}}|(?<=seconds_left': )[-\d.]+|datetime\({_YEAR},[^)]*\)|{_YEAR}-\d\d-\d\dT[^']*"
)
#: Warnings that a slow machine causes.
_SLOWNESS = re.compile(
    r"blocked this process|, retrying|waiting for the cluster|no messages come from|no answer in time"
)


def show(value):
    """Like `repr`, but with the types of containers, and with sets and keys in order."""
    name = type(value).__name__
    if isinstance(value, pydantic.BaseModel):
        return _show_fields(name, value)
    if dataclasses.is_dataclass(value) and hasattr(value, "__dict__"):
        return _show_fields(name, vars(value).items())
    if isinstance(value, dict):
        return name + "{" + ", ".join(sorted(f"{key!r}: {show(item)}" for key, item in value.items())) + "}"
    if isinstance(value, set | frozenset):
        return f"{name}[{', '.join(sorted(map(show, value)))}]"
    if isinstance(value, list | tuple):
        return f"{name}[{', '.join(map(show, value))}]"
    if isinstance(value, Iterator):
        return _show_iterator(value)
    return repr(value)


def _show_iterator(iterator):
    try:
        return f"iterator{show(list(iterator))}"
    except BaseException as error:  # a lazy iterator of pydantic can panic
        return f"iterator that raises {type(error).__name__}"


def _show_fields(name, fields):
    shown = [f"{key}={show(item)}" for key, item in fields if not key.startswith("_")]
    return f"{name}({', '.join(sorted(shown))})"


def public_name(error):
    """Return the name of the error's class, or of its nearest base class if raftq does not export it."""
    for kind in type(error).__mro__:
        is_internal = kind.__module__.startswith("raftq") and kind.__name__ not in raftq.__all__
        if not is_internal:
            return kind.__name__
    raise AssertionError(error)


class Observation(logging.Handler):
    """A program notes what it sees under labels. Only the values of one label have an order."""

    def __init__(self):
        super().__init__(logging.WARNING)
        self._values = defaultdict(list)
        self._runs = Counter()
        self._errors = {}
        self._warnings = []
        self._texts = []

    def arrived(self, label, value):
        self.arrived_as_text(label, _UNSTABLE.sub("#", show(value)))

    def arrived_as_text(self, label, text):
        self._values[label].append(text)

    def ran(self, label):
        with self.lock:
            self._runs[label] += 1

    @contextmanager
    def catching(self, label):
        """Note the error of the block, if it raises one."""
        try:
            yield
        except Exception as error:
            self._errors[label] = public_name(error)
            self._texts.append(f"{label} raised: {error}")

    @contextmanager
    def listening(self):
        """Note all that is logged as a warning or worse, and Python's warnings for users."""
        logging.root.addHandler(self)
        try:
            with warnings.catch_warnings(action="always"):
                warnings.simplefilter("ignore", ResourceWarning)  # the garbage collector decides when
                warnings.showwarning = self._show_warning
                yield
        finally:
            logging.root.removeHandler(self)

    def emit(self, record):
        self._warned(record.levelname, record.getMessage())

    def _show_warning(self, message, category, *_):
        """Python shows a repeated warning only once."""
        if f"{category.__name__}: {message}" not in self._texts:
            self._warned(category.__name__, str(message))

    def _warned(self, kind, text):
        if not _SLOWNESS.search(text):
            self._warnings.append(kind)
            self._texts.append(f"{kind}: {text}")

    def as_json(self):
        """The texts are not compared. They help to understand a difference."""
        return {
            "arrived": self._values,
            "runs": self._runs,
            "raised": self._errors,
            "warnings": Counter(self._warnings),
            "texts": self._texts,
        }
