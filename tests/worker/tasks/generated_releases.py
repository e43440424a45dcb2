"""Generates the source code of two releases of a program: a type, a value of it, and tasks that pass the value on.

The second release adds an optional field to one class. Each seed gives the same source code.
"""

import random
from dataclasses import dataclass, field

HEAD = '''
import dataclasses, datetime, decimal, enum, uuid
from typing import TYPE_CHECKING, Annotated, Any, Literal

import attrs, msgspec, pydantic
from pydantic import AliasPath, Field, PrivateAttr, field_validator, model_validator
from typing_extensions import TypedDict

if TYPE_CHECKING:
    from somewhere import Missing


class Colour(enum.Enum):
    RED = "red"


class Moment(datetime.datetime): ...


class Getter:
    """Offers the keys of a body as attributes, as the schemas of django-ninja do."""

    def __init__(self, data):
        self.__dict__ = dict(data)
'''
TASKS = """
def declare(worker, name, got):
    @worker.task(name=f"take{{name}}")
    async def take(value: {kind}) -> None:
        got.append(value)

    @worker.task(name=f"give{{name}}", result_seconds=600)
    async def give(){returns}:
        return value()

    return take, give


def value():
    return {value}
"""
LEAVES = {
    "int": ["7", "2**40"],
    "str": ["'a'", "' b '"],
    "bool": ["True"],
    "float": ["0.5"],
    "decimal.Decimal": ["decimal.Decimal('9.90')"],
    "uuid.UUID": ["uuid.UUID(int=7)"],
    "Colour": ["Colour.RED"],
    "datetime.date": ["datetime.date(2027, 1, 4)"],
    "datetime.datetime": ["datetime.datetime(2027, 1, 4, 5)", "Moment(2027, 1, 4, 5, tzinfo=datetime.UTC)"],
}
#: A flavour of class -> its decorator and its base.
FLAVOURS = {
    "model": ("", "pydantic.BaseModel"),
    "dataclass": ("@dataclasses.dataclass\n", ""),
    "struct": ("", "msgspec.Struct"),
    "attrs": ("@attrs.define\n", ""),
    "typed dict": ("", "TypedDict"),
}
_BEFORE = "@model_validator(mode='before')\n    @classmethod\n    def check(cls, data):\n        "
_WRAP = "@model_validator(mode='wrap')\n    @classmethod\n    def check(cls, data, handler):\n        "
MODEL_VALIDATORS = [
    "",
    _BEFORE + "return dict(data) if isinstance(data, dict) else data",
    _BEFORE + "return {**data, 'stamp': uuid.uuid4().hex} if isinstance(data, dict) else data",
    _BEFORE + "return {key: data[key] for key in data if key != 'old'} if isinstance(data, dict) else data",
    _WRAP + "return handler(data)",
    _WRAP + "return handler(Getter(data) if isinstance(data, dict) else data)",
]
OWN_EQ = "def __eq__(self, other):\n        return self.id == other.id"
DOUBLING = "@field_validator('id')\n    @classmethod\n    def double(cls, number):\n        return 2 * number"
PRIVATE = "_seen: {kind} = PrivateAttr(0)\n    def seen(self):\n        self._seen = 1\n        return self"
NEW_FIELD = "<new field of {}>"
NEW_VALUE = "<new value of {}>"


@dataclass
class Releases:
    old: str
    new: str
    #: What the value has that JSON cannot carry. Without any of these, it must arrive equal.
    hazards: set[str] = field(default_factory=set)
    has_return_annotation: bool = True


def generate(seed: int) -> Releases:
    return _Generator(seed).releases()


class _Generator:
    def __init__(self, seed):
        self._random = random.Random(seed)
        self._classes = []
        self._hazards = set()
        #: The classes that have an instance in the value.
        self._used = []
        # pydantic reads neither Structs nor attrs classes.
        is_pydantic = self._chance(0.7)
        self._flavours = ["model", "model", "model", "dataclass", "typed dict"] if is_pydantic else [*FLAVOURS][1:]

    def _chance(self, share):
        return self._random.random() < share

    def releases(self):
        kind, value = self._container(*self._record(2)) if self._chance(0.5) else self._any(2)
        has_return_annotation = self._chance(0.8)
        future = "from __future__ import annotations\n" if self._chance(0.5) else ""
        tasks = TASKS.format(kind=kind, value=value, returns=f" -> {kind}" if has_return_annotation else "")
        old = new = "\n\n".join([future + HEAD, *self._classes, tasks])

        changed = self._random.choice(self._used or [None])
        for name, flavour in self._used:
            declared = "dry_run: bool" if flavour == "typed dict" else "dry_run: bool = False"
            is_changed = (name, flavour) == changed
            old = old.replace(NEW_FIELD.format(name), "").replace(NEW_VALUE.format(name), "")
            new = new.replace(NEW_FIELD.format(name), declared * is_changed)
            new = new.replace(NEW_VALUE.format(name), ", dry_run=True" * is_changed)
        return Releases(old, new, self._hazards, has_return_annotation)

    def _any(self, depth):
        """Return an annotation, and an expression of that type."""
        choice = self._random.choice(["leaf", "record", "record", "union", "container"]) if depth else "leaf"
        if choice == "leaf":
            kind = self._random.choice([*LEAVES])
            return kind, self._random.choice(LEAVES[kind])
        if choice == "container":
            return self._container(*self._any(depth - 1))
        if choice == "union" and "model" in self._flavours:
            return self._union()
        return self._record(depth)

    def _container(self, kind, value):
        return self._random.choice(
            [
                (kind, value),
                (f"list[{kind}]", f"[{value}, {value}]"),
                (f"dict[str, {kind}]", f"{{'key': {value}}}"),
                (f"tuple[int, {kind}]", f"(1, {value})"),
                (f"{kind} | None", value),
            ]
        )

    def _name(self):
        self._classes.append("")
        return f"Class{len(self._classes)}"

    def _declare(self, name, flavour, lines, base=None):
        decorator, usual_base = FLAVOURS[flavour]
        self._classes.append(f"{decorator}class {name}({base or usual_base}):\n    " + "\n    ".join(lines))

    def _union(self):
        names = self._name(), self._name()
        chosen = self._random.choice(names)
        has_tags = self._chance(0.4)
        extras = [OWN_EQ] * self._chance(0.3)
        for name in names:
            tag = [f"kind: Literal['{name}'] = '{name}'"] * has_tags
            self._declare(name, "model", ["id: int", *tag, NEW_FIELD.format(name) * (name == chosen), *extras])

        if not has_tags:
            self._hazards.add("similar classes")
        self._used.append((chosen, "model"))
        return " | ".join(names), f"{chosen}(id=1{NEW_VALUE.format(chosen)})"

    def _record(self, depth):
        flavour = self._random.choice(self._flavours)
        kind, value = self._any(depth - 1)
        name = self._name()
        lines = ["id: int", f"item: {kind}", NEW_FIELD.format(name)]
        suffix = ""
        if flavour != "typed dict" and self._chance(0.3):
            lines.append(OWN_EQ)
        if flavour == "model":
            suffix = self._add_model_features(lines)

        self._declare(name, flavour, lines)
        self._used.append((name, flavour))
        built = name
        if flavour in ("model", "dataclass") and self._chance(0.1):
            built = self._name()
            self._declare(built, flavour, ["note: str = 'more'"], base=name)
            self._hazards.add("subclass")
        return name, f"{built}(id=1, item={value}{NEW_VALUE.format(name)}){suffix}"

    def _add_model_features(self, lines):
        """Return what follows the call of the constructor."""
        alias = self._random.choice(["", "", "alias='Item'", "validation_alias=AliasPath('item', 'inner', 0)"])
        if alias:
            lines[1] += f" = Field({alias})"
        lines.append("model_config = dict(populate_by_name=True, from_attributes=True)")
        lines.append(self._random.choice(MODEL_VALIDATORS))

        if self._chance(0.12):
            lines.append(DOUBLING)
            self._hazards.add("changing validator")
        if self._chance(0.15):
            lines.append(PRIVATE.format(kind="'Missing'"))
            if self._chance(0.5):
                self._hazards.add("private attribute")
                return ".seen()"
        return ""
