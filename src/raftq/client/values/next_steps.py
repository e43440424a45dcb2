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
from raftq.client.values.value_type import NextSteps, ValueType
from raftq.client.values.writing import to_json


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
