"""Reads the signature of a program's function, and turns its annotations into types.

All annotations take this way, so other modules meet no text, alias, type variable or sentinel in them
(`client/values/aliases.py`).

Invariant: `signature_of` runs no lazy import, and needs no name to be defined. An annotation that it cannot read yet
is evaluated later, but the variables that it could read keep their present values. So the functions that a loop
declares keep the types of their own rounds.
"""

import functools
import inspect
import types
from annotationlib import Format, call_annotate_function
from collections.abc import Callable, Mapping
from contextlib import suppress
from types import CellType, FunctionType, MethodType
from typing import Any, NamedTuple, Self, get_args, get_origin

from raftq.client.consuming.delivery import Delivery
from raftq.client.errors import one_line
from raftq.client.sync import SyncDelivery
from raftq.client.values.aliases import evaluate, normalize
from raftq.worker.arguments import lazy_imports
from raftq.worker.threads.thread_pool import name_of

#: raftq's types that annotations may use even if the program imports them only under `if TYPE_CHECKING`.
RAFTQ_TYPES = {"Delivery": Delivery, "SyncDelivery": SyncDelivery}


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """Return the function's signature. Only `resolve_annotation` can read its annotations."""
    return inspect.signature(_stand_in(function), annotation_format=Format.FORWARDREF)


def has_pending_import(function: Callable[..., Any]) -> bool:
    """Return whether resolving the function's annotations may run a lazy import."""
    plain = _innermost(function)
    return isinstance(plain, FunctionType) and lazy_imports.has_pending_import(plain)


def result_parameter(signature: inspect.Signature) -> inspect.Parameter:
    """Return a parameter that has the return annotation."""
    return inspect.Parameter("result", inspect.Parameter.POSITIONAL_ONLY, annotation=signature.return_annotation)


def resolve_annotation(function: Callable[..., Any], parameter: inspect.Parameter, names: Mapping[str, Any]) -> Any:
    """Return the normal form of the parameter's type, or `Any` if it has none.

    Raises TypeError for an undefined name, and ImportError if a lazy import fails.

    names: names that the annotation may use, in addition to the globals of its module.
    """
    annotation = parameter.annotation
    if annotation is parameter.empty:
        return Any

    known = globals_of(function)
    if names and names is not known:
        known = {**known, **names}

    owner, variables = _owner_of(function)
    type_parameters = (*getattr(owner, "__type_params__", ()), *getattr(_innermost(function), "__type_params__", ()))
    try:
        value = annotation.evaluate() if isinstance(annotation, _Deferred) else annotation
        return normalize(evaluate(value, known, {each.__name__: each for each in type_parameters}), variables)
    except Exception as error:
        if lazy_imports.is_import_failure(error):
            raise ImportError(
                f"{name_of(function)}: {parameter.name!r} is annotated with {annotation}, whose import has raised "
                f"{one_line(error)}"
            ) from error
        if not isinstance(error, NameError):
            raise
        if error.name in RAFTQ_TYPES and error.name not in names:
            return resolve_annotation(function, parameter, {**names, error.name: RAFTQ_TYPES[error.name]})
        raise TypeError(
            f"{name_of(function)}: {parameter.name!r} is annotated with {annotation}, but {error.name} is not defined "
            "at run time: import it outside of `if TYPE_CHECKING:`, or define it before the function"
        ) from None


def return_type(function: Callable[..., Any], names: Mapping[str, Any]) -> Any:
    """Like `resolve_annotation`, for the function's result."""
    return resolve_annotation(function, result_parameter(signature_of(function)), names)


def globals_of(function: Callable[..., Any]) -> dict[str, Any]:
    return getattr(_innermost(function), "__globals__", {})


def _innermost(function: Callable[..., Any]) -> Any:
    """Unwrap partials, decorators and methods, and return the original function.

    Its annotations refer to the globals of its own module.
    """
    inner = _without_wrappers(function)
    inner = inspect.unwrap(inner.__func__) if inspect.ismethod(inner) else inner
    return inner if hasattr(inner, "__globals__") else inspect.unwrap(type(inner).__call__)


def _without_wrappers(function: Any) -> Any:
    """Return the function, bound method or callable object within partials and decorators."""
    inner = inspect.unwrap(function, stop=inspect.ismethod)
    return _without_wrappers(inner.func) if isinstance(inner, functools.partial) else inner


def _owner_of(function: Callable[..., Any]) -> tuple[type | None, dict[Any, Any]]:
    """Return the class that defines a method, and the types for which `Self` and the class's type variables stand."""
    method = _without_wrappers(function)
    if isinstance(method, FunctionType):
        return None, {}

    receiver = method.__self__ if inspect.ismethod(method) else method
    name = getattr(method, "__name__", "") if inspect.ismethod(method) else "__call__"
    own_class = receiver if inspect.isclass(receiver) else type(receiver)
    owner = next((base for base in own_class.__mro__ if name in vars(base)), own_class)

    variables: dict[Any, Any] = {}
    with suppress(NameError):  # the method may not use the type that is undefined
        variables = _type_arguments(inspect.getattr_static(receiver, "__orig_class__", own_class), owner, {})
    return owner, {**variables, Self: own_class}


def _type_arguments(kind: Any, owner: type, outer: Mapping[Any, Any]) -> dict[Any, Any]:
    """Return what a subclass such as `Store[Order]` passes for the type variables of its base class `owner`."""
    origin = get_origin(kind) or kind
    arguments = [normalize(argument, outer) for argument in get_args(kind)]
    variables = dict(zip(getattr(origin, "__parameters__", ()), arguments, strict=False))
    if origin is not owner:
        for base in types.get_original_bases(origin):
            if owner in getattr(get_origin(base) or base, "__mro__", ()):
                return _type_arguments(base, owner, variables)
    return variables if origin is owner else {}


class _Snapshot:
    """A function's deferred annotations, with the present values of the variables that they read."""

    def __init__(self, annotate: FunctionType) -> None:
        self._code = annotate.__code__
        self._globals = annotate.__globals__
        present = {name: self._globals[name] for name in self._code.co_names if name in self._globals}
        self._values = {name: value for name, value in present.items() if not lazy_imports.is_pending(value)}
        self._cells = tuple(map(_copy_if_filled, annotate.__closure__ or ()))

    def texts(self) -> dict[str, str]:
        """Even `Format.STRING` first evaluates the annotations, so it gets no globals."""
        return call_annotate_function(FunctionType(self._code, {}, closure=self._cells), Format.STRING)

    def evaluate(self) -> dict[str, Any]:
        annotate = FunctionType(self._code, self._globals | self._values, closure=self._cells)
        return call_annotate_function(annotate, Format.FORWARDREF)


def _copy_if_filled(cell: CellType) -> CellType:
    try:
        return CellType(cell.cell_contents)
    except ValueError:
        return cell


class _Deferred(NamedTuple):
    """Takes the place of an annotation that cannot be evaluated yet."""

    snapshot: _Snapshot
    key: str
    text: str

    def evaluate(self) -> Any:
        return self.snapshot.evaluate()[self.key]

    def __repr__(self) -> str:
        return self.text


def _with_deferred_annotations(function: FunctionType) -> FunctionType:
    """Return the function if its annotations can be read now, and otherwise a copy whose annotations are `_Deferred`.

    `Format.FORWARDREF` would put placeholders where nothing evaluates them, as in `Field(le=LIMIT)`.
    """
    annotate = function.__annotate__
    if not isinstance(annotate, FunctionType):
        return function
    if not lazy_imports.has_pending_import(function):
        with suppress(Exception):  # an annotation is arbitrary code
            _ = function.__annotations__
            return function

    copy = FunctionType(
        function.__code__, {}, None, function.__defaults__, function.__closure__, function.__kwdefaults__
    )
    snapshot = _Snapshot(annotate)
    with suppress(Exception):  # a decorator's own `__annotate__` may support no other format than values
        copy.__annotations__ = {key: _Deferred(snapshot, key, text) for key, text in snapshot.texts().items()}
        return copy
    return function


def _stand_in(function: Any) -> Any:
    """Return a callable of the same signature, whose annotations are safe to read. It follows `inspect.signature`."""
    inner = inspect.unwrap(function, stop=lambda each: hasattr(each, "__signature__") or inspect.ismethod(each))
    if inspect.ismethod(inner):
        return MethodType(_stand_in(inner.__func__), inner.__self__)
    if hasattr(inner, "__signature__") or inspect.isclass(inner):
        return function
    if isinstance(inner, functools.partial):
        return functools.partial(_stand_in(inner.func), *inner.args, **inner.keywords)
    if isinstance(inner, FunctionType):
        return _with_deferred_annotations(inner)

    call = inspect.getattr_static(type(inner), "__call__", None)
    is_plain_object = isinstance(call, FunctionType) and not hasattr(inner, "__code__")
    return MethodType(_stand_in(call), inner) if is_plain_object else function
