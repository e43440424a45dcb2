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
from raftq.client.values.received_bytes import bytes_in, received_bytes
from raftq.client.values.value_type import NextSteps, ValueType
from raftq.client.values.writing import to_json

_OTHER_BYTES = (
    "Bytes would reach the next step as other bytes, since a pydantic model has its own way to write and read them: "
    "return the class that the step declares"
)


def refuse_changes(result: HandedOver, declared: ValueType | None, steps: NextSteps) -> None:
    """Raises ValueWouldChange, and nothing else.

    declared: the return annotation of the job's task.
    """
    for parameter in steps.parameters:
        may_decode_text = _may_decode_text(result, declared, parameter)
        may_recode_bytes = may_decode_text or (parameter.has_bytes and result.may_have_models)
        if parameter.has_classes_of_program or parameter.has_times or may_recode_bytes:
            with OnlyRefusals():  # a step that the result does not fit waits for another release
                _refuse_change(result, parameter, may_decode_text=may_decode_text)


def _may_decode_text(result: HandedOver, declared: ValueType | None, parameter: ValueType) -> bool:
    """Return whether a step could take a task's text for base64. pydantic does so only if the program asks for it."""
    if declared is None or not parameter.has_bytes or parameter.kind == declared.kind:
        return False
    return declared.has_only_real_text and not (result.may_have_models or parameter.has_models)


def _refuse_change(result: HandedOver, parameter: ValueType, *, may_decode_text: bool) -> None:
    received = parameter.read(msgspec.json.decode(result.text))
    if result.may_have_models and (why := columns.defaulted_column(result.value, columns.unload_missing(received))):
        raise ValueWouldChange(why)

    if parameter.has_times and loses_zone(result.value, received):
        raise ValueWouldChange(LOST_ZONE)

    if parameter.is_unchanged(result.value, received):
        return

    has_model = result.may_have_models or parameter.has_models
    if may_decode_text or (parameter.has_bytes and has_model):
        _refuse_other_bytes(result.value, received, may_decode_text=may_decode_text)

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


def _refuse_other_bytes(sent: Any, received: Any, *, may_decode_text: bool) -> None:
    """Outside of models, bytes change only by the program's own validator. A validator may also move them."""
    changed = set[bytes]()
    for each in received_bytes(sent, received):
        if may_decode_text and each.were_other_text:
            raise ValueWouldChange(BASE64)
        if each.is_in_model and each.were_other_bytes:
            changed.add(each.received)

    if changed and not changed <= bytes_in(sent):
        raise ValueWouldChange(_OTHER_BYTES)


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
