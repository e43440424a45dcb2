"""Replaces type aliases, type variables and sentinels in an annotation by what they stand for.

Invariant: raftq treats an annotation like its normal form, so `type Events = list[Event]` means `list[Event]`.
"""

import builtins
import sys
import typing
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from types import NoneType
from typing import Annotated, Any, Literal, Self, TypeVar, Union, get_args, get_origin

import msgspec

_JSON_SCALARS = (str, int, float, bool, NoneType, None)
_JSON_CONTAINERS = (dict, list, Mapping, Sequence, Union)


def normalize(kind: Any, variables: Mapping[Any, Any] | None = None) -> Any:
    """Return the type without aliases, type variables and sentinels. The fields of its classes stay as they are.

    `Pair[T] | MISSING` becomes `tuple[int, int]`, given `type Pair[X] = tuple[X, X]` and `T: int`.
    Raises NameError if an alias or a bound uses a name that is not defined.

    variables: the types for which `Self` and type variables stand.
    """
    return _normalize(kind, variables or {}, ())


def _normalize(kind: Any, variables: Mapping[Any, Any], expanding: tuple[Any, ...]) -> Any:
    """expanding: the aliases and type variables within whose definitions `kind` stands."""
    if kind is Self or isinstance(kind, TypeVar):
        return variables[kind] if kind in variables else _widest_type(kind, variables, expanding)

    origin = get_origin(kind)
    if is_alias(origin or kind):
        arguments = [_normalize(argument, variables, expanding) for argument in get_args(kind)]
        return _expand(origin or kind, arguments, expanding)
    if origin is Annotated:
        inner, *metadata = get_args(kind)
        normal = _normalize(inner, variables, expanding)
        return kind if normal is inner else Annotated[normal, *metadata]
    if origin is Literal:
        return kind

    if isinstance(kind, type):
        return _with_type_arguments(kind, variables)

    arguments = list(get_args(kind))
    normal = [_normalize(argument, variables, expanding) for argument in arguments]
    if origin is Union:  # JSON has no sentinel, so one can only be a default
        normal = [member for member in normal if not is_sentinel(member)] or normal
    if list(map(id, normal)) == list(map(id, arguments)):
        return kind
    return origin[normal[0] if len(normal) == 1 else tuple(normal)]


def _with_type_arguments(kind: Any, variables: Mapping[Any, Any]) -> Any:
    """Fill in the known type variables of a model such as `Page[T]`, for which pydantic has created a subclass.

    The aliases in its arguments stay, since they are part of the class's name, which is the kind of its messages.
    """
    model = getattr(kind, "__pydantic_generic_metadata__", None)
    parameters = model["parameters"] if model and model["origin"] is not None else ()
    if not any(parameter in variables for parameter in parameters):
        return kind
    return kind[*(variables.get(parameter, parameter) for parameter in parameters)]


def _widest_type(variable: Any, variables: Mapping[Any, Any], expanding: tuple[Any, ...]) -> Any:
    """Return the type that takes all values of a type variable."""
    if variable is Self:
        return variable

    options = variable.__constraints__ or (variable.__bound__ or Any,)
    is_like_any_str = str in options and bytes in options  # no union can have both
    if variable in expanding or is_like_any_str:
        return Any

    widest = [_normalize(_evaluate_in_module(each, variable), variables, (*expanding, variable)) for each in options]
    bases_without_fields = msgspec.Struct, getattr(sys.modules.get("pydantic.main"), "BaseModel", msgspec.Struct)
    return Any if any(each in bases_without_fields for each in widest) else Union[*widest]


def _expand(alias: Any, arguments: list[Any], expanding: tuple[Any, ...]) -> Any:
    """An alias that refers to itself has no normal form, unless it describes plain JSON, which needs no conversion."""
    if alias in expanding:
        return Any

    parameters = alias.__type_params__
    is_variadic = not all(isinstance(parameter, TypeVar) for parameter in parameters)
    if is_variadic or (refers_to_itself(alias) and not all(map(_is_json, _definition(alias)))):
        return alias[*arguments] if arguments else alias

    variables = dict(zip(parameters, arguments, strict=False))
    for parameter in parameters[len(arguments) :]:
        if parameter.has_default():
            variables[parameter] = _normalize(parameter.__default__, variables, expanding)

    normal = _normalize(_evaluate_in_module(alias.__value__, alias), variables, (*expanding, alias))
    # A handler reads a text as UTF-8 for `bytes`, but as base64 for an alias. Stored steps of chains rely on that.
    return alias if normal is bytes and not parameters else normal


def refers_to_itself(alias: Any) -> bool:
    """Return whether an alias occurs in its own definition. A cycle through the fields of a class does not count."""
    with suppress(NameError):
        return any(part is alias for part in _definition(alias))
    return False


def _definition(alias: Any) -> Iterator[Any]:
    """Yield the parts of an alias's value, and of the aliases in it. A generic type yields its origin."""
    aliases = [alias]
    pending = [_evaluate_in_module(alias.__value__, alias)]
    for part in pending:
        origin = get_origin(part) or part
        yield origin
        pending += get_args(part)
        if is_alias(origin) and origin not in aliases:
            aliases.append(origin)
            pending.append(_evaluate_in_module(origin.__value__, origin))


def _is_json(part: Any) -> bool:
    return is_alias(part) or any(part is each for each in (*_JSON_SCALARS, *_JSON_CONTAINERS, Any))


def _evaluate_in_module(annotation: Any, owner: Any) -> Any:
    """Evaluate the quoted names in the definition of an alias or a type variable."""
    module = getattr(sys.modules.get(owner.__module__), "__dict__", {})
    own = {each.__name__: each for each in (owner, *getattr(owner, "__type_params__", ()))}
    return evaluate(annotation, module, own)


def evaluate(annotation: Any, global_names: dict[str, Any], local_names: Mapping[str, Any]) -> Any:
    """Return the type for an annotation that may be text, or contain text. Raises NameError."""

    def bare() -> None: ...

    bare.__annotations__ = {"value": annotation}
    return typing.get_type_hints(bare, global_names, local_names, include_extras=True)["value"]


def is_alias(value: Any) -> bool:
    """Recognize the alias of a `type` statement, and that of typing_extensions."""
    return type(value).__name__ == "TypeAliasType"


def is_sentinel(value: Any) -> bool:
    """Recognize a `sentinel` of Python 3.15, and a `Sentinel` of typing_extensions."""
    extensions = sys.modules.get("typing_extensions")
    return type(value) in (getattr(builtins, "sentinel", None), getattr(extensions, "Sentinel", None))
