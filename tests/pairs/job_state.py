"""The table `state`: what a job leaves behind, and the worker must clean up."""

import asyncio
import threading
import weakref
from contextlib import asynccontextmanager
from unittest import mock

from raftq.worker import failed_frames


class NoState:
    def install(self, worker):
        """Called once, before the handlers are registered."""

    def use(self):
        """Called in each job, which keeps the result in a variable."""

    @asynccontextmanager
    async def around_run(self):
        yield


class FlaskContext(NoState):
    """Under a middleware, each application context that a job has used is torn down once, in the job's thread."""

    def install(self, worker):
        import flask

        self._flask, self._app = flask, flask.Flask("pairs")
        self._app.teardown_appcontext(self._tear_down)
        self._opened, self._closed = [], []

        @worker.middleware
        async def around(_delivery, proceed):
            await proceed()

    def use(self):
        if self._flask.has_app_context() and "key" not in self._flask.g:  # a handler process has no context
            self._flask.g.key = object()
            self._opened.append((self._flask.g.key, threading.get_ident()))

    def _tear_down(self, _error):
        if "key" in self._flask.g:
            self._closed.append((self._flask.g.key, threading.get_ident()))

    @asynccontextmanager
    async def around_run(self):
        with self._app.app_context():
            yield
            assert len(self._opened) == len(self._closed), "a job has no teardown, or two"
            assert set(self._opened) == set(self._closed), "a teardown has run in another thread"


class Tensor:
    pass


class Tensors(NoState):
    """The variables of each job in the worker's own process are freed, also after a failure."""

    def __init__(self):
        self._in_use = weakref.WeakSet()

    def use(self):
        self._in_use.add(tensor := Tensor())
        return tensor

    @asynccontextmanager
    async def around_run(self):
        with mock.patch.object(failed_frames, "collector", failed_frames.Collector(clock=lambda: 0.0)):  # no budget
            yield
            for _ in range(3000):
                if self._in_use:
                    await asyncio.sleep(0.01)
            assert not self._in_use, "the variables of a failed job stay"


STATE = {"none": NoState, "Flask": FlaskContext, "tensors": Tensors}
