"""The programs of a sample value: each route under the `Recorder`, and all routes together on a real node."""

from functools import partial

import raftq
from raftq.testing import Recorder
from tests.released.oracle.program import register

ROUTES = (
    "argument",
    "many_arguments",
    "body",
    "many_bodies",
    "result",
    "chain",
    "stored",
    "untyped_chain",
    "handler_chain",
    "bulk",
    "batch",
    "checkpoint",
)
#: The name of each value -> its annotation, and the function that builds it.
SAMPLES = {}
UNTYPED = object()


def add(name, annotation, build):
    """Register the programs of a value. `build` returns a new copy of the value."""
    build()  # a broken sample would raise the same error on both sides
    SAMPLES[name] = (annotation, build)
    for route in ROUTES:
        register(f"{name}/{route}", partial(under_recorder, route, annotation, build), uses_node=False)
    register(f"{name}/node", partial(on_node, annotation, build))


def sample(annotation):
    """Like `add`, as a decorator of `build`."""
    return lambda build: add(build.__name__, annotation, build)


def under_recorder(name, annotation, build, run):
    worker = run.worker(retries=0)
    route = Route(run, worker, name, annotation, build)
    with Recorder() as recorder:
        route.send()
        run.seen.arrived("sent", [message.body for message in recorder.messages])
        with run.seen.catching("work"):
            recorder.work(worker)
        route.read()


def on_node(annotation, build, run):
    worker = run.worker()
    routes = [Route(run, worker, name, annotation, build) for name in ROUTES]
    for route in routes:
        route.send()
    run.work(worker)
    for route in routes:
        route.read()


class Route:
    """One way of a value. Each name of `ROUTES` is a method, which declares functions and returns a sender."""

    def __init__(self, run, worker, name, annotation, build):
        self._run = run
        self._seen = run.seen
        self._worker = worker
        self._name = name
        self._annotation = annotation
        self._build = build
        self._queue = run.queue(name)
        self._job = None

        self._send = None
        with self._seen.catching(name):
            self._send = getattr(self, name)()

    def send(self):
        if self._send is not None:
            with self._seen.catching(self._name):
                self._send()

    def read(self):
        if self._job is not None:
            with self._seen.catching(self._name):
                self._seen.arrived(self._name, self._job.result())

    def argument(self):
        take = self._task(self._taking(self._annotation))
        return lambda: take.enqueue(self._build())

    def many_arguments(self):
        take = self._task(self._taking(self._annotation))
        return lambda: take.enqueue_many([take.message(self._build())])

    def body(self):
        take = self._worker.handler(self._queue)(self._taking(self._annotation))
        return lambda: take.enqueue(self._build())

    def many_bodies(self):
        take = self._worker.handler(self._queue)(self._taking(self._annotation))
        return lambda: take.enqueue_many([self._build()])

    def result(self):
        give = self._task(self._giving(self._annotation))

        def send():
            self._job = give.enqueue()

        return send

    def chain(self):
        return self._task(self._giving(self._annotation)).using(then=self._next_step(self._annotation)).enqueue

    def stored(self):
        """The next step gets the JSON of a typed result."""
        return self._task(self._giving(self._annotation)).using(then=self._next_step(UNTYPED)).enqueue

    def untyped_chain(self):
        return self._task(self._giving(UNTYPED)).using(then=self._next_step(UNTYPED)).enqueue

    def handler_chain(self):
        give = self._worker.handler(self._queue)(self._giving(UNTYPED))
        return partial(give.enqueue, then=self._next_step(UNTYPED))

    def bulk(self):
        give = self._giving(UNTYPED)

        def succeed(bodies: list[int]):
            result = raftq.BulkResult()
            result.succeed(bodies[0], give())
            return result

        handler = self._worker.bulk_handler(self._queue, size=1)(self._named(succeed))
        return partial(handler.enqueue, 1, then=self._next_step(UNTYPED))

    def batch(self):
        """The value is the result of a part, which the follow-up reads."""

        def collect():
            self._seen.ran(f"{self._name} takes")
            self._seen.arrived(self._name, raftq.current_delivery().results())

        part = self._task(self._giving(self._annotation))
        # Without `when`, deleting a dead part would send the follow-up during the next program.
        follow_up = self._task(self._named(collect)).using(when="succeeded")

        def send():
            with self._run.client.batch(self._queue, then=follow_up.message()) as batch:
                part.using(batch=batch).enqueue()

        return send

    def checkpoint(self):
        def save():
            self._seen.arrived(self._name, raftq.checkpoint("value", self._giving(self._annotation)))

        return self._task(self._named(save)).enqueue

    def _task(self, function):
        return self._worker.task(result_seconds=600)(function)

    def _next_step(self, annotation):
        return self._task(self._taking(annotation)).with_result()

    def _giving(self, annotation):
        def give():
            self._seen.ran(f"{self._name} gives")
            return self._build()

        return self._named(give, {"return": annotation})

    def _taking(self, annotation):
        def take(value):
            self._seen.ran(f"{self._name} takes")
            self._seen.arrived(self._name, value)

        return self._named(take, {"value": annotation})

    def _named(self, function, annotations=None):
        """Each function needs a name of its own, since raftq warns once for each function."""
        name = f"{function.__name__}_{self._queue.replace('.', '_')}"
        function.__name__ = name
        function.__qualname__ = name
        function.__annotations__ |= {key: kind for key, kind in (annotations or {}).items() if kind is not UNTYPED}
        return function
