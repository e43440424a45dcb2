"""Lets an application read the variables of the local cluster at its import, and still set its own.

Programs rely on `raftq worker` to provide RAFTQ_URL. But loaders of `.env` files skip a variable that is set, which
they test with `in` or `setdefault`. So only reading a variable by its name finds a fallback.

Once the application has got the local URL, the variables are set. A later `.env` file would otherwise send only a part
of the program to another cluster.
"""

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager


@contextmanager
def environ_fallbacks(fallbacks: Mapping[str, str]) -> Iterator[None]:
    """In this block, `os.environ[name]` and `os.getenv(name)` return the fallbacks, until RAFTQ_URL is set."""
    environ = os.environ
    original = type(environ)

    class WithFallbacks(os._Environ[str]):
        def __contains__(self, name: object) -> bool:
            return name in list(self) if name in fallbacks else super().__contains__(name)

        def _falls_back(self, name: str) -> bool:
            return name in fallbacks and not self._is_set(name) and not self._is_set("RAFTQ_URL")

        def _is_set(self, name: str) -> bool:
            return name in self and bool(super().__getitem__(name))

        def __getitem__(self, name: str) -> str:
            if not self._falls_back(name):
                return super().__getitem__(name)

            if name == "RAFTQ_URL":
                self.update({each: value for each, value in fallbacks.items() if not self._is_set(each)})
            return fallbacks[name]

        def __delitem__(self, name: str) -> None:
            if name in self or not self._falls_back(name):
                super().__delitem__(name)

        def setdefault(self, name: str, value: str) -> str:
            if name not in self:
                self[name] = value
            return self[name]

    if fallbacks:
        environ.__class__ = WithFallbacks  # a new object would not reach `from os import environ`
    try:
        yield
    finally:
        environ.__class__ = original
