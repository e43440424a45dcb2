"""Django's base class of a task backend, with declarations for mypy.

Django has no types, and mypy accepts any attribute of a class with an untyped base. The declarations list only what
raftq uses.
"""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from django.tasks import Task, TaskResult

if TYPE_CHECKING:

    class BaseTaskBackend:
        alias: str
        queues: set[str]
        options: dict[str, Any]
        supports_get_result: bool

        def __init__(self, alias: str, params: Mapping[str, Any]) -> None: ...

        def validate_task(self, task: Task) -> None: ...

        async def aenqueue(self, task: Task, args: Any, kwargs: Any) -> TaskResult: ...

        def get_result(self, result_id: str) -> TaskResult: ...

        async def aget_result(self, result_id: str) -> TaskResult: ...

else:
    from django.tasks.backends.base import BaseTaskBackend

__all__ = ["BaseTaskBackend"]
