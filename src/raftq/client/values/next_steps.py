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
from raftq.client.values.losses import LOSSES, LOST_ZONE, first_difference, loses_zone
from raftq.client.values.unset_fields import with_notes, without_unset
from raftq.client.values.value_type import NextSteps, ValueType
from raftq.client.values.writing import to_json
from raftq.requests import RESULT_BYTES_MAX


def refuse_changes(result: HandedOver, steps: NextSteps) -> None:
    """Raises ValueWouldChange, and nothing else."""
    for parameter in steps.parameters:
        if parameter.has_classes_of_program or parameter.has_times:
            with OnlyRefusals():  # a step that the result does not fit waits for another release
                _refuse_change(result, parameter)


def _refuse_change(result: HandedOver, parameter: ValueType) -> None:
    received = parameter.read(msgspec.json.decode(result.text))
    if result.may_have_models and (why := columns.defaulted_column(result.value, columns.unload_missing(received))):
        raise ValueWouldChange(why)

    if parameter.has_times and loses_zone(result.value, received):
        raise ValueWouldChange(LOST_ZONE)

    if not parameter.has_classes_of_program or parameter.is_unchanged(result.value, received):
        return
    kind = parameter.kind
    if path := first_difference(kind, result.value, received) or _first_subclass(kind, result.value, received):
        raise ValueWouldChange(
            f"`{path}` would reach the next step with another value or class. {LOSSES}, and give similar classes a "
            "tag field, such as `kind: Literal[...]`"
        )


def _first_subclass(declared: Any, sent: Any, received: Any) -> str | None:
    """Return the path of a record that has become a subclass, although its own class is declared too."""
    for change in changes(sent, received, "$"):
        is_subclass = change.is_of_class and isinstance(change.received, type(change.sent))
        if is_subclass and type(change.sent) in type_facts.parts(declared, in_models=True):
            return change.path
    return None


def with_unset_notes(result: HandedOver, steps: NextSteps, bytes_max: int) -> HandedOver | None:
    """Return the result with notes of the unset fields of its models, or None if it gets no note."""
    only_models_read = not steps.is_kept and all(parameter.has_models for parameter in steps.parameters)
    if not (result.may_have_models and only_models_read):
        return None

    with OnlyRefusals():
        if columns.rows_in(result.value):  # a row's missing column counts as unloaded
            return None
        if any(type_facts.has_part(parameter.kind, _allows_extra_fields) for parameter in steps.parameters):
            return None

        plain = msgspec.json.decode(result.text)
        if (sparse := without_unset(result.value, plain)) != plain:
            text = to_json(with_notes(plain, sparse))
            has_codec = bytes_max > RESULT_BYTES_MAX  # which may make the text longer
            if len(text) <= (RESULT_BYTES_MAX // 2 if has_codec else bytes_max):
                return result._replace(text=text)
    return None


def _allows_extra_fields(part: Any) -> bool:
    """An older worker would take a note for one of them."""
    return isinstance(part, type) and getattr(part, "model_config", {}).get("extra") == "allow"
