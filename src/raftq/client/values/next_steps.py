"""Writes a result as an argument of the tasks that get it, if the worker declares them all.

A step may declare another type than the result has, and convert it. Where it declares the same, it gets an equal value,
or the result is refused.
"""

from typing import Any

import msgspec

from raftq.client.values import columns, type_facts
from raftq.client.values.changes import changes
from raftq.client.values.guards import OnlyRefusals, ValueWouldChange
from raftq.client.values.hand_over import HandedOver
from raftq.client.values.losses import BASE64, LOSSES, LOST_ZONE, first_difference, has_bytes_as_text, loses_zone
from raftq.client.values.records import objects_in, records_in
from raftq.client.values.value_type import NextSteps, ValueType
from raftq.client.values.writing import encode_text_too, to_json

_BINARY = (bytes, bytearray, memoryview)
_OTHER_BYTES = (
    "Bytes would reach the next step as other bytes, since a pydantic model has its own way to write and read them: "
    "return the class that the step declares"
)


def refuse_changes(result: HandedOver, steps: NextSteps) -> None:
    """Raises ValueWouldChange, and nothing else."""
    for parameter in steps.parameters:
        may_recode_bytes = parameter.has_bytes and result.may_have_models
        if parameter.has_classes_of_program or parameter.has_times or may_recode_bytes:
            with OnlyRefusals():  # a step that the result does not fit waits for another release
                _refuse_change(result, parameter)


def _refuse_change(result: HandedOver, parameter: ValueType) -> None:
    received = parameter.read(msgspec.json.decode(result.text))
    if result.may_have_models and (why := columns.defaulted_column(result.value, columns.unload_missing(received))):
        raise ValueWouldChange(why)

    if parameter.has_times and loses_zone(result.value, received):
        raise ValueWouldChange(LOST_ZONE)

    if parameter.is_unchanged(result.value, received):
        return

    if parameter.has_bytes and _has_other_bytes(result, received):
        raise ValueWouldChange(_OTHER_BYTES)

    if not parameter.has_classes_of_program:
        return
    kind = parameter.kind
    if path := first_difference(kind, result.value, received) or _first_subclass(kind, result.value, received):
        if has_bytes_as_text(kind, result.value, received):
            raise ValueWouldChange(BASE64)
        raise ValueWouldChange(
            f"`{path}` would reach the next step with another value or class. {LOSSES}, and give similar classes a "
            "tag field, such as `kind: Literal[...]`"
        )


def refuse_decoded_text(result: HandedOver, declared: ValueType | None, steps: NextSteps) -> None:
    """Raises ValueWouldChange, and nothing else, if a step would decode the text that a task declares as base64.

    pydantic decodes text only where the program has asked for that.
    """
    if declared is None or not declared.has_only_real_text or result.may_have_models:
        return

    for parameter in steps.parameters:
        if parameter.has_bytes and not parameter.has_models and parameter.kind != declared.kind:
            with OnlyRefusals():
                received = parameter.read(msgspec.json.decode(result.text))
                if _has_text_as_bytes(_plain_with_bytes(result.value), _plain_with_bytes(received)):
                    raise ValueWouldChange(BASE64)


def _plain_with_bytes(value: Any) -> Any:
    return msgspec.to_builtins(value, enc_hook=encode_text_too, builtin_types=_BINARY)


def _has_text_as_bytes(sent: Any, received: Any) -> bool:
    if isinstance(sent, dict) and isinstance(received, dict):
        return any(_has_text_as_bytes(sent[key], received[key]) for key in sent.keys() & received.keys())
    if isinstance(sent, list | tuple) and isinstance(received, list | tuple):
        return any(map(_has_text_as_bytes, sent, received, strict=False))
    return isinstance(sent, str) and isinstance(received, _BINARY) and sent != ""


def _has_other_bytes(result: HandedOver, received: Any) -> bool:
    """Return whether bytes have changed on their way into or out of a pydantic model.

    Some must be missing, and others new, since a step may also read bytes as text, or compute further ones.
    """
    before = _bytes_in(result.value)
    after = _bytes_in(received)
    if not (before - after and after - before):
        return False
    return result.may_have_models or any(hasattr(type(record), "model_dump") for record in records_in(received))


def _bytes_in(value: Any) -> set[bytes]:
    return {bytes(each) for each in objects_in(value) if isinstance(each, _BINARY)}


def _first_subclass(declared: Any, sent: Any, received: Any) -> str | None:
    """Return the path of a record that has become a subclass, although its own class is declared too."""
    for change in changes(sent, received, "$"):
        is_subclass = change.is_of_class and isinstance(change.received, type(change.sent))
        if is_subclass and type(change.sent) in type_facts.parts(declared, in_models=True):
            return change.path
    return None


def without_unset_fields(result: HandedOver, steps: NextSteps) -> HandedOver | None:
    """Return the result without the unset fields of its models, or None unless each step restores them."""
    may_restore = not steps.is_kept and all(parameter.has_models for parameter in steps.parameters)
    if not (result.may_have_models and may_restore):
        return None

    with OnlyRefusals():
        if columns.rows_in(result.value):  # a row's missing column counts as unloaded
            return None

        first, *others = (parameter.write(result.value) for parameter in steps.parameters)
        if all(other == first for other in others) and (text := to_json(first)) != result.text:
            return result._replace(text=text)
    return None
