"""If the task after this one cannot be sent, this one is kept, or the workflow fails visibly."""

import pickle

import pytest
from celery import chord
from celery.app.trace import build_tracer
from celery.exceptions import ChordError
from kombu.exceptions import OperationalError

from tests.celery.test_transport import receive

pytestmark = [pytest.mark.cluster, pytest.mark.extended]

NO_ROUTE = {"exchange": "shop", "routing_key": "unbound"}


@pytest.fixture
def errors():
    return []


@pytest.fixture
def app(site, errors):
    app = site.app(task_acks_late=True, result_backend="cache+memory://")

    @app.task(name="text", shared=False)
    def text(length):
        return "x" * length

    @app.task(name="on_error", shared=False)
    def on_error(_request, error, _traceback):
        errors.append(type(error))

    return app


def run_next_task(app):
    with app.connection() as connection:
        [message] = receive(connection, [app.amqp.default_queue], 1)
    args, kwargs, workflow = message.payload
    request = message.headers | workflow | {"delivery_info": message.delivery_info}
    return build_tracer("text", app.tasks["text"], app=app)(request["id"], args, kwargs, request).retval


@pytest.mark.filterwarnings("ignore:Exception raised outside body")
def test_a_step_that_is_too_large_fails_the_whole_chain(app, errors):
    text = app.tasks["text"]
    result = (text.s(2**21) | text.s()).apply_async(link_error=app.signature("on_error"))
    run_next_task(app)
    assert (result.parent.state, result.state, errors) == ("FAILURE", "FAILURE", [OperationalError])


def test_a_task_is_kept_while_its_next_step_has_no_route(app, errors):
    text = app.tasks["text"]
    result = (text.s(1) | text.s().set(**NO_ROUTE)).apply_async(link_error=app.signature("on_error"))
    assert run_next_task(app).exception.exc.requeue
    assert (result.state, errors) == ("PENDING", [])


def test_a_rejection_fits_into_one_write_so_that_a_shutdown_cannot_split_it(app):
    text = app.tasks["text"]
    (text.s(1) | text.s().set(**NO_ROUTE)).delay()
    assert len(pickle.dumps(run_next_task(app))) < 4096


def test_an_unsent_body_fails_its_chord(app, errors, caplog):
    text = app.tasks["text"]
    result = chord([text.s(1)])(text.s().set(**NO_ROUTE).on_error(app.signature("on_error")))
    run_next_task(app)
    assert (result.state, errors) == ("FAILURE", [ChordError])
    assert "no queue is bound" in caplog.text
