"""Runs a Python module in a process that reports its memory on request.

    python -m tests.chaos.soak.probe SOCKET_FD MODULE ARGUMENTS...

Each line on the socket requests a census, and the response is one line of JSON.
"""

import ctypes
import functools
import gc
import json
import os
import runpy
import socket
import sys
import threading
from collections import Counter, defaultdict, deque
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from tests.chaos.soak import caps

_PACKAGES = ("raftq.", "celery.", "kombu.", "aiohttp.connector", "prometheus_client.")
_CONTAINERS = (dict, list, set, deque)
#: A container of a library counts as one item up to this size. Celery may hold on to the headers of its last task.
_RECORD_ITEMS_MAX = 64
#: The objects that a node has frozen after its start. `gc.get_objects` does not list them.
_frozen: list[object] = []


def census() -> dict[str, int]:
    """Return the heap, descriptors and threads of this process, and the number of items in its containers."""
    before_kib = _heap_kib()
    gc.collect()
    garbage_kib = max(before_kib - _heap_kib(), 0)
    for value in _watched_objects():
        if type(value) is functools._lru_cache_wrapper and value.cache_info().maxsize is not None:
            value.cache_clear()  # bounded, but it could take days to fill
    figures = {caps.GARBAGE: garbage_kib, caps.HEAP: _heap_kib(), caps.OBJECTS: sys.getallocatedblocks()}
    figures |= {caps.DESCRIPTORS: _count_files("/proc/self/fd"), caps.THREADS: _count_files("/proc/self/task")}
    while True:
        with suppress(RuntimeError):  # another thread has changed a container
            return figures | _count_items()


def _count_files(folder: str) -> int:
    return len(list(Path(folder).iterdir()))


def _heap_kib() -> int:
    with suppress(AttributeError):  # only glibc has malloc_trim
        ctypes.CDLL(None).malloc_trim(0)
    return int(Path("/proc/self/status").read_text().partition("RssAnon:")[2].split()[0])


def _count_items() -> dict[str, int]:
    """Return `Class.attribute` or `module.variable` -> the number of items in that container.

    Of a class, the largest instance counts, and each other instance adds one. With a sum, one more connection in a pool
    would look like a leak.
    """
    sizes = defaultdict[str, list[int]](list)
    for owner in _watched_objects():
        is_ours = type(owner).__module__.startswith("raftq.")
        for name, value in _attributes(owner):
            if size := _size(value):
                sizes[f"{type(owner).__name__}.{name}"].append(size if is_ours or size > _RECORD_ITEMS_MAX else 1)
    items = Counter({name: max(found) + len(found) - 1 for name, found in sizes.items()})
    for module_name, module in list(sys.modules.items()):
        if module_name.startswith(_PACKAGES):
            for name, value in list(vars(module).items()):
                items[f"{module_name}.{name}"] += 0 if name.startswith("__") else _size(value)
    return +items


def _watched_objects() -> list[object]:
    return [*filter(_is_watched, gc.get_objects()), *_frozen]


def _is_watched(value: object) -> bool:
    module = getattr(type(value), "__module__", "")
    is_cache = type(value) is functools._lru_cache_wrapper
    return is_cache or (isinstance(module, str) and module.startswith(_PACKAGES))


def _attributes(owner: object) -> Iterator[tuple[str, object]]:
    """Bypass `__getattr__`, with which Celery's proxies would create objects."""
    for kind in type(owner).__mro__:
        for name in vars(kind).get("__slots__", ()):
            with suppress(AttributeError):
                yield name, object.__getattribute__(owner, name)
    with suppress(AttributeError):
        yield from list(object.__getattribute__(owner, "__dict__").items())


def _size(value: object) -> int:
    """Count the items of a container, and of the containers that are values of a dict."""
    if type(value) is functools._lru_cache_wrapper:
        return 0 if value.cache_info().maxsize else value.cache_info().currsize
    if not issubclass(type(value), _CONTAINERS) or (type(value) is deque and value.maxlen is not None):
        return 0
    inner = list(dict.values(value)) if isinstance(value, dict) else ()
    return len(value) + sum(len(each) for each in inner if type(each) in (dict, list, set))


def _remember_and_freeze(freeze=gc.freeze) -> None:
    _frozen.extend(filter(_is_watched, gc.get_objects()))
    freeze()


def _serve(descriptor: int) -> None:
    with socket.socket(fileno=descriptor) as connection, connection.makefile("rb") as requests:
        for _ in requests:
            connection.sendall(json.dumps(census()).encode() + b"\n")
    os._exit(1)  # the soak has died, and nobody else would stop this process


if __name__ == "__main__":
    descriptor, sys.argv = int(sys.argv[1]), sys.argv[2:]
    os.set_inheritable(descriptor, False)
    gc.freeze = _remember_and_freeze
    caps.apply(("raftq.client", "raftq.worker") if "worker" in sys.argv else ("raftq",))
    threading.Thread(target=_serve, args=[descriptor], daemon=True).start()
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
