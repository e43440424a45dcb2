"""However a type is written, a task, a handler and a bulk handler convert and check their values in the same way."""

import importlib
import inspect
import os
import subprocess
import sys
import textwrap
from collections.abc import Callable, Iterator
from decimal import Decimal
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from raftq import Client, Worker
from raftq.cli.workers.worker import run_worker
from raftq.testing import Recorder

needs_3_15 = pytest.mark.skipif(sys.version_info < (3, 15), reason="needs Python 3.15")

MODELS = """
from dataclasses import dataclass
from decimal import Decimal

LIMIT = 5

@dataclass
class Order:
    total: Decimal

@dataclass
class Refund:
    amount: Decimal
"""
HEAD = """
import functools
from decimal import Decimal
from typing import *
import msgspec, raftq, typing_extensions
worker = raftq.Worker()
got = []
"""
EAGER = "from shop.models import Order, Refund"
LAZY = "lazy from shop.models import LIMIT, Order, Refund"
FUTURE = "from __future__ import annotations"
DECORATORS = {
    "task": "worker.task(result_seconds=60)",
    "handler": 'worker.handler("orders", result_seconds=60)',
    "bulk handler": 'worker.bulk_handler("orders", size=10, result_seconds=60)',
}
ONE = Decimal("1.50")

type Load = Callable[..., Any]


@pytest.fixture
def load(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Load]:
    """Import a module `shop.jobs` that consists of these texts. Beside it lies `shop.models`."""
    package = tmp_path / "shop"
    package.mkdir()
    monkeypatch.syspath_prepend(tmp_path)

    def load(*texts: str, first: str = "", models: str = "", init: str = "") -> Any:
        (package / "__init__.py").write_text(init)
        (package / "models.py").write_text(MODELS + models)
        (package / "jobs.py").write_text("\n".join([first, HEAD, *map(textwrap.dedent, texts)]))
        importlib.invalidate_caches()
        return importlib.import_module("shop.jobs")

    yield load
    for name in "shop", "shop.models", "shop.jobs":
        sys.modules.pop(name, None)


@pytest.fixture
def recorder() -> Iterator[Recorder]:
    with Recorder() as recorder:
        yield recorder


def order() -> Any:
    return importlib.import_module("shop.models").Order(ONE)


def echo(role: str, one: str, many: str = "", generic: str = "") -> str:
    """Return the text of a function `job` that notes and returns what it gets."""
    if role == "bulk handler":
        many = many or f"list[{one}]"
        return f"@{DECORATORS[role]}\ndef job{generic}(values: {many}) -> {many}: got.extend(values); return values"
    return f"@{DECORATORS[role]}\ndef job{generic}(value: {one}) -> {one}: got.append(value); return value"


def run(recorder: Recorder, jobs: Any, value: Any) -> tuple[Any, Any]:
    """Return what the function has got for this value, and what the caller gets back."""
    sent = jobs.job.enqueue(value)
    recorder.work(jobs.worker)
    return jobs.got.pop(), sent.result() if hasattr(sent, "result") else jobs.job.result(sent.id)


class Style(NamedTuple):
    """A way to write `Order`, and `list[Order]`."""

    definitions: str
    one: str
    many: str = ""
    generic: str = ""


STYLES = {
    "plain": Style("", "Order"),
    "quoted": Style("", '"Order"', '"list[Order]"'),
    "quoted inside": Style("", 'Annotated["Order", "note"]', 'list["Order"]'),
    "alias": Style("type One = Order\ntype Many = list[One]", "One", "Many"),
    "nested alias": Style("type Inner = Order | None\ntype One = Inner", "One"),
    "alias of quotes": Style('type One = "Order"\ntype Many = list["One"]', "One", "Many"),
    "generic alias": Style("type One[T] = T | None\ntype Many[T] = Sequence[One[T]]", "One[Order]", "Many[Order]"),
    "alias with a default": Style("type Same[T = Order] = T", "Same"),
    "alias in Annotated": Style("type One = Order\ntype Many = list[One]", "Annotated[One, 1]", "Annotated[Many, 1]"),
    "bound": Style("", "T", generic="[T: Order]"),
    "bound by an alias": Style("type One = Order\ntype Many = list[One]", "T", "M", "[T: One, M: Many]"),
    "constraints": Style("", "T", generic="[T: (Order, None)]"),
    "Sentinel": Style('MISSING = typing_extensions.Sentinel("MISSING")', "Order | MISSING"),
    "sentinel in an alias": Style('MISSING = sentinel("MISSING")\ntype Patch[T] = T | None | MISSING', "Patch[Order]"),
}


@pytest.mark.sweep
@pytest.mark.parametrize("role", DECORATORS)
@pytest.mark.parametrize("first", ["", FUTURE], ids=["deferred", "future"])
@pytest.mark.parametrize("imports", [EAGER, pytest.param(LAZY, marks=needs_3_15)], ids=["eager", "lazy"])
@pytest.mark.parametrize("name", [pytest.param(n, marks=[needs_3_15] * n.startswith("sentinel")) for n in STYLES])
def test_each_way_to_write_a_type_converts_and_checks(load, recorder, name, imports, first, role):
    style = STYLES[name]
    jobs = load(imports, style.definitions, echo(role, style.one, style.many, style.generic), first=first)
    assert ("shop.models" in sys.modules) == (imports == EAGER)

    assert run(recorder, jobs, order()) == (order(), order())
    with pytest.raises(TypeError):
        jobs.job.enqueue(7)


@pytest.mark.sweep
@needs_3_15
@pytest.mark.parametrize("role", DECORATORS)
@pytest.mark.parametrize(
    ("imports", "written"),
    [
        (LAZY, "Order"),
        ("lazy import shop.models", "shop.models.Order"),
        ("lazy import shop.models\nshop.__name__", "shop.models.Order"),
        ("lazy import shop.models as models", "models.Order"),
        (f'__lazy_modules__ = ["shop.models"]\n{EAGER}', "Order"),
        ("import shop", "shop.Order"),
    ],
)
def test_a_lazily_imported_module_may_import_the_function_in_turn(load, recorder, imports, written, role):
    jobs = load(imports, echo(role, written), models="from shop.jobs import job", init=LAZY)
    assert "shop.models" not in sys.modules
    assert run(recorder, jobs, order()) == (order(), order())


@needs_3_15
@pytest.mark.parametrize(
    "declaration",
    [
        "Jobs().method",
        "Jobs.of_class",
        "Jobs()",
        "functools.partial(function, 1)",
        "functools.wraps(Jobs().method)(lambda value: got.append(value))",
    ],
)
def test_no_kind_of_callable_runs_a_lazy_import(load, recorder, declaration):
    callables = """
        def function(_, value: Order): got.append(value)
        class Jobs:
            def method(self, value: Order): got.append(value)
            @classmethod
            def of_class(cls, value: Order): got.append(value)
            __call__ = method
    """
    jobs = load(LAZY, callables, f'job = worker.handler("orders")({declaration})')
    assert "shop.models" not in sys.modules

    jobs.job.enqueue(order())
    recorder.work(jobs.worker)
    assert jobs.got == [order()]


@pytest.mark.parametrize("limit", [pytest.param((LAZY, ""), marks=needs_3_15), ("", "LIMIT = 5")])
def test_a_constraint_may_use_a_name_that_the_decorator_cannot_read(load, recorder, limit):
    jobs = load("import pydantic", limit[0], echo("task", "Annotated[int, pydantic.Field(le=LIMIT)]"), limit[1])
    assert run(recorder, jobs, 5) == (5, 5)
    with pytest.raises(TypeError, match="less than or equal to 5"):
        jobs.job.enqueue(6)


@pytest.mark.sweep
@pytest.mark.parametrize("imports", [EAGER, pytest.param(LAZY, marks=needs_3_15), ""])
@pytest.mark.parametrize("is_local", [False, True])
def test_the_tasks_of_a_loop_keep_the_types_of_their_rounds(load, recorder, imports, is_local):
    loop = """
        def declare():
            {}
            for kind in Decimal, bytes:
                @worker.task(name=kind.__name__)
                def job(value: list[kind], order: Order | None = None): got.append(value)
                yield job
        first, second = declare()
    """
    jobs = load(imports, loop.format("" if is_local else "global kind"))
    assert jobs.first.message([ONE]).body == {"value": ["1.50"]}
    with pytest.raises(TypeError):
        jobs.first.enqueue([b"a"])


@pytest.mark.parametrize("imports", [EAGER, pytest.param(LAZY, marks=needs_3_15)])
def test_handlers_of_one_queue_are_routed_by_the_classes_behind_their_aliases(load, recorder, imports):
    handlers = """
        type Body = Order
        @worker.handler("orders")
        def job(body: Body): got.append(body)
        @worker.handler("orders")
        def refund(body: Refund): ...
    """
    jobs = load(imports, handlers)
    assert ("shop.models" in sys.modules) == (imports == EAGER)
    assert jobs.job.message(order()).attributes["kind"] == "Order"

    jobs.job.enqueue(order())
    recorder.work(jobs.worker)
    assert jobs.got == [order()]


@needs_3_15
@pytest.mark.parametrize(
    ("second", "error"), [("body: Order", "would share the messages"), ("a: Refund, b: Refund", "nothing fills 'b'")]
)
async def test_a_worker_does_not_start_with_an_error_that_a_lazy_import_has_hidden(load, second, error):
    jobs = load(LAZY, echo("handler", "Order"), f'@worker.handler("orders")\ndef second({second}): ...')
    with pytest.raises((TypeError, ValueError), match=error):
        await jobs.worker.run(signals=False, until_empty=True)


@pytest.mark.sweep
@pytest.mark.parametrize("first", ["", FUTURE])
@pytest.mark.parametrize("store", ["Store[Order]()", "Orders()", "Middle[int, Order]()"])
def test_a_method_of_a_generic_class_gets_the_type_argument_of_its_object(load, recorder, first, store):
    classes = """
        class Store[T]:
            def save(self, value: T) -> T: got.append(value); return value
        class Middle[A, B](Store[B]): ...
        class Orders(Middle[int, Order]): ...
    """
    jobs = load(EAGER, classes, f"job = {DECORATORS['handler']}({store}.save)", first=first)
    assert run(recorder, jobs, order()) == (order(), order())


@pytest.mark.sweep
@pytest.mark.parametrize("role", DECORATORS)
def test_a_generic_alias_passes_its_argument_to_a_generic_model(load, recorder, role):
    model = """
        import pydantic
        class Page[T](pydantic.BaseModel):
            item: T
        type Pages[T] = list[Page[T]]
    """
    jobs = load(model, echo(role, "Pages[Decimal]"))
    pages = [jobs.Page[Decimal](item=ONE)]
    assert run(recorder, jobs, pages) == (pages, pages)


@pytest.mark.parametrize("written", ["One", "T", "Self"])
def test_a_checkpoint_converts_its_result(load, recorder, written):
    program = f"""
        type One = Store
        class Store[T: One](msgspec.Struct):
            total: Decimal
            def load(self) -> {written}: return self
        @worker.task
        def job(): got.append(raftq.checkpoint("load", Store(Decimal("1.50")).load))
    """
    jobs = load(program, first=FUTURE)
    jobs.job.enqueue()
    recorder.work(jobs.worker)
    assert jobs.got == [jobs.Store(ONE)]


@pytest.mark.parametrize("first", ["", FUTURE])
def test_an_alias_of_the_delivery_stands_for_the_delivery(load, recorder, first):
    program = """
        type Job = raftq.SyncDelivery
        type Jobs = list[Job]
        type Outcomes[T] = raftq.BulkResult[T]
        @worker.handler("one")
        def one(job: Job, body: int): got.append(job.body)
        @worker.bulk_handler("many", size=2, result_seconds=60)
        def many(bodies: list[int], jobs: Jobs) -> Outcomes[Decimal]:
            outcomes = raftq.BulkResult()
            outcomes.succeed(jobs[0], Decimal("1.50"))
            return outcomes
        def no_task(job: Job | None): ...
    """
    jobs = load(program, first=first)
    jobs.one.enqueue(7)
    sent = jobs.many.enqueue(8)
    recorder.work(jobs.worker)
    assert (jobs.got, jobs.many.result(sent.id)) == ([7], ONE)

    with pytest.raises(TypeError, match="replace 'job' by raftq"):
        jobs.worker.task(jobs.no_task)


@needs_3_15
def test_a_delivery_beside_a_lazy_type_is_refused_at_the_first_enqueue(load, recorder):
    jobs = load(LAZY, "@worker.task\ndef job(order: Order, delivery: raftq.Delivery): ...")
    with pytest.raises(TypeError, match="replace 'delivery' by raftq"):
        jobs.job.enqueue(order())


type Nothing = None


@pytest.mark.parametrize("nothing", [None, "None", Nothing])
def test_an_alias_of_none_says_that_a_handler_returns_nothing(nothing):
    def job(body: int) -> nothing: ...

    worker = Worker()
    worker.handler("orders")(job)
    assert worker._bindings[0].handlers[0].returns_nothing


JSON = "type Json = Object | list[Json] | str | int | float | bool | None\ntype Object = dict[str, Json]"
TREE = "type Tree = list[Tree] | Decimal"


@pytest.mark.sweep
@pytest.mark.parametrize("role", DECORATORS)
@pytest.mark.parametrize("written", ["Json", "Object"])
def test_a_recursive_alias_of_json_takes_json(load, recorder, role, written):
    value = {"a": [1, {"b": None}]}
    assert run(recorder, load(JSON, echo(role, written)), value) == (value, value)


@pytest.mark.parametrize("written", ["Tree", "Holder"])
def test_msgspec_never_gets_a_recursive_alias_since_it_would_overflow_the_stack(load, recorder, monkeypatch, written):
    jobs = load(TREE, "class Holder(TypedDict):\n    tree: Tree", echo("task", written))
    monkeypatch.setattr("msgspec.inspect.type_info", lambda _: pytest.fail("msgspec has got the type"))
    value = {"tree": [[ONE]]} if written == "Holder" else [[ONE]]
    assert run(recorder, jobs, value)[0] == value


@pytest.mark.parametrize(
    ("definitions", "value", "cause"),
    [
        (f"{TREE}\nBody = Tree", [[ONE]], "refers to itself"),
        ("class Body(typing_extensions.TypedDict, extra_items=int):\n    a: int", {"a": 1, "b": 2}, "extra_items"),
        pytest.param(
            "class Base(TypedDict, extra_items=int): ...\nclass Body(Base):\n    a: int",
            {"a": 1, "b": 2},
            "extra_items",
            marks=needs_3_15,
        ),
    ],
)
def test_a_type_that_msgspec_cannot_convert_changes_no_value(load, recorder, monkeypatch, definitions, value, cause):
    jobs = load(definitions, echo("task", "Body"), "def handle(body: Body): ...")
    assert run(recorder, jobs, value)[0] == value

    monkeypatch.delitem(sys.modules, "pydantic", raising=False)
    with pytest.raises(TypeError, match=cause):
        jobs.worker.handler("orders")(jobs.handle)


@pytest.mark.parametrize("role", DECORATORS)
def test_a_closed_typed_dict_is_converted(load, recorder, role):
    jobs = load("class Body(typing_extensions.TypedDict, closed=True):\n    a: Decimal", echo(role, "Body"))
    assert run(recorder, jobs, {"a": ONE}) == ({"a": ONE}, {"a": ONE})


@pytest.mark.parametrize("create", ["typing_extensions.Sentinel", pytest.param("sentinel", marks=needs_3_15)])
def test_passing_the_sentinel_of_a_default_omits_the_argument(load, recorder, create):
    program = f"""
        MISSING = {create}("MISSING")
        OTHER = {create}("OTHER")
        @worker.task
        def job(first: int | MISSING = MISSING, /, second: int | OTHER = 0): got.append((first, second))
    """
    jobs = load(program)
    jobs.job.enqueue(jobs.MISSING, 2)
    with pytest.raises(TypeError, match="JSON has no sentinel"):
        jobs.job.enqueue(1, jobs.OTHER)

    recorder.work(jobs.worker)
    assert jobs.got == [(jobs.MISSING, 2)]


@needs_3_15
@pytest.mark.parametrize("role", DECORATORS)
def test_a_frozendict_is_converted_and_checked_like_a_dict(load, recorder, role):
    jobs = load(echo(role, "frozendict[str, Decimal] | None"), "def texts(value: dict[str, str]): ...")
    value = jobs.__builtins__["frozendict"](a=ONE)
    assert repr(run(recorder, jobs, value)) == repr((value, value))

    with pytest.raises(TypeError, match="base64"):
        jobs.worker.handler("texts")(jobs.texts).enqueue(type(value)(a=b"a"))


@pytest.mark.parametrize("role", DECORATORS)
@pytest.mark.parametrize("written", ["str", "Any"])
def test_a_template_string_is_refused(load, recorder, role, written):
    with pytest.raises(TypeError, match="Template"):
        load(echo(role, written)).job.enqueue(t"total: {ONE}")


@pytest.mark.parametrize("role", ["handler", "bulk handler"])
@pytest.mark.parametrize("first", ["", FUTURE])
def test_an_error_shows_an_annotation_as_it_was_written(load, role, first):
    with pytest.raises(TypeError, match=r"annotated with list\[Order \| None\], but Order is not defined"):
        load(echo(role, "list[Order | None]", "list[Order | None]"), first=first)


@pytest.mark.sweep
@pytest.mark.parametrize("module", ["raftq", "raftq.testing", "raftq.outbox"])
def test_frameworks_can_read_the_signature_of_each_public_name(module):
    public = importlib.import_module(module)
    values = [getattr(public, name) for name in public.__all__]
    for kind in list(filter(inspect.isclass, values)):
        values += [getattr(kind, name) for name, _ in inspect.getmembers_static(kind, callable) if name[0] != "_"]

    for value in filter(callable, values):
        try:
            inspect.signature(value)
        except ValueError:  # a built-in function has no signature
            assert not inspect.isfunction(value)


@needs_3_15
@pytest.mark.quick
def test_the_recorder_works_beside_django_if_all_imports_are_lazy():
    program = """
import importlib
import raftq
from decimal import Decimal
from raftq.cli.workers.worker import run_worker
from raftq.testing import Recorder

importlib.import_module("django.db.backends.signals")
worker = raftq.Worker()

@worker.handler("orders")
def job(total: Decimal): print(repr(total))

with Recorder() as recorder:
    raftq.Client().define_queue("orders")
    job.enqueue(Decimal("1.50"))
    recorder.work(worker)
"""
    variables = os.environ | {"PYTHON_LAZY_IMPORTS": "all"}
    output = subprocess.check_output([sys.executable, "-c", program], env=variables, stderr=subprocess.STDOUT)
    assert output == b"Decimal('1.50')\n"


FAILING_MODELS = [
    "import missing_package",
    "undefined_name",
    "raise ConnectionError('no database')",
    "raise ConnectionError('no database') from OSError()",
    "def broken(:",
]


@pytest.mark.sweep
@needs_3_15
@pytest.mark.parametrize("models", FAILING_MODELS)
@pytest.mark.parametrize("decorator", DECORATORS)
@pytest.mark.parametrize("signature", ["(body: list[Order])", "(body: 'list[Order]')"])
async def test_a_worker_does_not_start_if_the_lazy_import_of_an_annotation_fails(load, models, decorator, signature):
    jobs = load(LAZY, f"@{DECORATORS[decorator]}\ndef ship{signature}: ...", models=models)
    with pytest.raises(ImportError, match=r"ship: 'body' is annotated with .*Order.*, whose import has raised"):
        await jobs.worker.run(signals=False, until_empty=True)


@needs_3_15
def test_an_enqueue_raises_while_a_lazy_import_fails_and_checks_its_type_afterwards(load, recorder, monkeypatch):
    models = "import os\nif os.environ['DATABASE'] == 'down': raise ConnectionError('no database')"
    jobs = load(LAZY, "@worker.task\ndef ship(order: Order): ...", models=models)

    monkeypatch.setenv("DATABASE", "down")
    with pytest.raises(TypeError, match="no database"):
        jobs.ship.enqueue("no order")

    monkeypatch.setenv("DATABASE", "up")
    with pytest.raises(TypeError, match="cannot be sent"):
        jobs.ship.enqueue("no order")
    jobs.ship.enqueue(jobs.Order(ONE))
    assert [message.body for message in recorder.messages] == [{"order": {"total": "1.50"}}]


@needs_3_15
def test_a_missing_lazy_module_that_no_annotation_needs_is_no_error(load, recorder):
    task = """
    lazy import missing_package
    @worker.task
    def ship(engine: Literal["missing_package"], order: OnlyForTypeCheckers): got.append(order)
    """
    jobs = load(task)
    jobs.ship.enqueue("missing_package", 7)
    recorder.work(jobs.worker)
    assert jobs.got == [7]


def test_a_stored_step_of_a_chain_gives_bytes_to_an_alias_of_bytes(load, recorder):
    """0.17.0 has stored such a step without the attribute that marks its body as a result."""
    jobs = load("type Png = bytes", echo("handler", "Png"))
    with Client() as client:
        client.queue("orders").enqueue("iVBORw==")
    recorder.work(jobs.worker)
    assert jobs.got == [b"\x89PNG"]


@pytest.mark.parametrize(
    ("annotation", "kind"), [("Envelope[Event]", "Envelope[Event]"), ("Events", "Envelope[Event]")]
)
def test_the_kind_of_a_generic_model_keeps_the_names_of_its_aliases(load, annotation, kind):
    types = """
    import pydantic
    class Envelope[T](pydantic.BaseModel):
        event: T
    type Event = Order | Refund
    type Events = Envelope[Event]
    """
    jobs = load(EAGER, types, echo("handler", annotation), '@worker.handler("orders")\ndef other(body: Refund): ...')
    assert jobs.job.message(jobs.Envelope[jobs.Event](event=order())).attributes["kind"] == kind


def test_a_result_whose_type_is_bound_to_any_model_keeps_its_fields(load, recorder):
    task = """
    import pydantic
    class Bill(pydantic.BaseModel):
        total: int
    @worker.task(result_seconds=60)
    def job[M: pydantic.BaseModel]() -> M: return Bill(total=7)
    """
    jobs = load(task)
    job = jobs.job.enqueue()
    recorder.work(jobs.worker)
    assert job.result() == {"total": 7}


@pytest.mark.parametrize("first", ["", FUTURE])
@pytest.mark.parametrize("method", ["Cached().price", "Proxy().price"])
def test_a_checkpoint_reads_the_type_of_a_cached_method_and_of_a_proxys_method(load, recorder, first, method):
    task = f"""
    class Cached:
        @functools.cache
        def price(self) -> Order: return Order(Decimal("1.50"))
    class Proxy:
        def __getattr__(self, name): raise KeyError(name)
        def price(self) -> Order: return Order(Decimal("1.50"))
    @worker.task
    def job(): got.append(raftq.checkpoint("price", {method}))
    """
    jobs = load(EAGER, task, first=first)
    jobs.job.enqueue()
    recorder.work(jobs.worker)
    assert jobs.got == [order()]


def test_a_type_that_needs_a_missing_package_leaves_a_task_untyped(load, recorder):
    task = """
    class Library:
        def __getattr__(self, name): import missing_package
    library = Library()
    @worker.task(result_seconds=60)
    def job(address: library.Email) -> library.Email: got.append(address); return address
    """
    jobs = load(task)
    job = jobs.job.enqueue("ada")
    recorder.work(jobs.worker)
    assert (jobs.got, job.result()) == (["ada"], "ada")


@needs_3_15
def test_the_command_runs_lazy_imports_before_its_event_loop(load):
    models = "import asyncio\nasyncio.run(asyncio.sleep(0))\nraise KeyError('has run its own loop')"
    jobs = load(LAZY, '@worker.task(queue="orders")\ndef job(order: Order): ...', models=models)
    with pytest.raises(ImportError, match="has run its own loop"):
        run_worker(jobs.worker, until_empty=True, queues=())


@needs_3_15
def test_an_enqueue_raises_each_time_while_the_lazy_import_of_a_submodule_fails(load, recorder):
    task = "@worker.task\ndef ship(order: shop.models.Order): ..."
    jobs = load("lazy import shop.models", task, models="import missing_package")
    for _ in range(2):
        with pytest.raises(TypeError, match="cannot be sent"):
            jobs.ship.enqueue({"total": "1.50"})

    with pytest.raises(ImportError):
        run_worker(jobs.worker, until_empty=True, queues=())
