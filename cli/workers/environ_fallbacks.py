"""Lets an application read the variables of the local cluster at its import, and still set its own.

Programs rely on `raftq worker` to provide RAFTQ_URL. But loaders of `.env` files skip a variable that is set, which
they test with `in` or `setdefault`. So only reading a variable by its name finds a fallback.
"""

from __future__ import annotations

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
            return name in fallbacks and name not in self and "RAFTQ_URL" not in self

        def __getitem__(self, name: str) -> str:
            return fallbacks[name] if self._falls_back(name) else super().__getitem__(name)

        def __delitem__(self, name: str) -> None:
            if not self._falls_back(name):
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
