"""The feature `flask`: each job has one application context, whose teardown runs once, after its middleware.

The simulation has no threads. `calls/test_flask_teardown.py` tests in which thread the teardown runs.
"""

import flask


def install(process):
    """Call this in the worker's task, before the worker runs."""
    world, app = process.world, flask.Flask("simulation")

    @process.worker.middleware
    async def around(delivery, proceed):
        world.check(not list(flask.g), "shared-app-context", delivery)
        state = flask.g._get_current_object()
        state.is_in_middleware = True
        try:
            await proceed()
        finally:
            state.is_in_middleware = False

    @app.teardown_appcontext
    def tear_down(_error):
        receipts = flask.g.get("receipts", ())
        world.check(not flask.g.get("is_in_middleware"), "early-teardown", receipts)
        world.check(not flask.g.get("is_torn_down"), "second-teardown", receipts)
        flask.g.is_torn_down = True
        world.safety.awaiting_teardown.subtract(receipts)

    app.app_context().push()


def on_call(world, deliveries):
    world.check("receipts" not in flask.g, "shared-app-context", deliveries)
    # A job that settles its message itself does so before its teardown.
    kinds = [world.safety.message_of(each.receipt).kind for each in deliveries]
    flask.g.receipts = [
        each.receipt for each, kind in zip(deliveries, kinds, strict=True) if kind not in ("acks", "transacts")
    ]
    world.safety.awaiting_teardown.update(flask.g.receipts)
