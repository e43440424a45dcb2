"""A token follows its job to its outcome, but learns nothing of a queue to which the job has moved.

All that belongs to the other queue contains the word `secret`: its name, its workers, its errors, and edited content.
"""

import random
from typing import Any

import pytest

from raftq.queues import versions
from tests.api.conftest import Client
from tests.api.token_helpers import bearer

OWN = ("read:orders", "cancel:orders", "produce:orders")
BOTH = ("read:orders", "read:secret")


def without(status: dict[str, Any], *names: str) -> dict[str, Any]:
    return {name: value for name, value in status.items() if name not in names}


class Job:
    """A job of `orders`. Operators and workers need no token here, and readers get one."""

    def __init__(self, client: Client) -> None:
        self.client = client
        self.queue = "orders"

    async def start(self, **fields: Any) -> None:
        for queue in "orders", "secret", "first":
            settings = {"dead_letter_queue": f"{queue}.dead", "result_seconds": 600, "max_failures": 2}
            await self.send("PUT", f"/v1/queues/{queue}", settings)
        message = {"body": "order 7", "attributes": {"raftq_id": "row"}, "dedup_id": "key", "dedup_until": "done"}
        self.id = (await self.send("POST", "/v1/queues/orders/messages", message | fields))["messages"][0]["id"]

    async def send(self, method: str, path: str, json: Any = None, worker: str = "operator") -> Any:
        reply = await self.client(method, path, json, headers={"Raftq-Worker": worker})
        assert reply.status < 300, reply
        return reply.json

    async def place(self) -> dict[str, Any]:
        story = await self.send("GET", f"/v1/messages/{self.id}/story")
        self.queue = story["queue"]
        return dict(story)

    @property
    def owner(self) -> str:
        return "own" if self.queue == "orders" else "secret"

    async def lease(self) -> None:
        await self.place()
        leased = await self.send("POST", f"/v1/queues/{self.queue}/lease", {}, f"{self.owner} worker")
        self.receipt = leased["messages"][0]["receipt"]

    async def settle(self, verb: str, **fields: Any) -> None:
        if verb in ("nack", "reject"):
            fields |= {"reason": f"{self.owner} error", "traceback": f"{self.owner} traceback"}
        await self.send("POST", f"/v1/queues/{self.queue}/{verb}", {"receipts": [self.receipt], **fields})

    async def run(self, verb: str, **fields: Any) -> None:
        await self.lease()
        await self.settle(verb, **fields)

    async def act(self, action: str, json: Any = None) -> None:
        now_id = (await self.place())["now_id"]
        await self.send("POST", f"/v1/queues/{self.queue}/messages/{now_id}/{action}", json)

    async def redrive(self, to: str) -> None:
        now_id = (await self.place())["now_id"]
        await self.send("POST", f"/v1/queues/{self.queue}/messages/redrive", {"ids": [now_id], "to": to})

    async def request(self, method: str, path: str, json: Any = None, grants: tuple[str, ...] = OWN) -> Any:
        headers = bearer(self.client, *grants)
        self.client.node.tokens_required = True
        try:
            return (await self.client(method, path, json, headers=headers)).json
        finally:
            self.client.node.tokens_required = False

    async def status(self, grants: tuple[str, ...] = OWN) -> Any:
        return await self.request("GET", f"/v1/queues/orders/messages/{self.id}?wait=0", grants=grants)

    async def story(self, grants: tuple[str, ...] = OWN) -> Any:
        return await self.request("GET", f"/v1/messages/{self.id}/story", grants=grants)

    async def leaks(self) -> dict[str, Any]:
        """Return the responses with a secret, of all routes that follow a job."""
        message = f"/v1/queues/orders/messages/{self.id}"
        paths = [
            *(message, f"{message}?wait=0", f"{message}?chain=true", f"/v1/messages/{self.id}/story?logs=true"),
            *(f"/v1/queues/orders/jobs?ids={self.id}", "/v1/queues/orders/jobs/lookup?dedup_id=key"),
            *("/v1/queues/orders/jobs/external?external_id=row", "/v1/jobs/external?external_id=row"),
        ]
        details = f"/v1/queues/orders/jobs?ids={self.id}&details=true"
        named = "/v1/queues/orders/jobs/external/statuses?external_ids=[%22row%22]"
        responses = {path: await self.request("GET", path) for path in (*paths, details, named)}

        single = responses[f"{message}?wait=0"]
        if "state" in single:
            assert responses[details]["jobs"] == [without(single, "body", "attributes")]
        if "state" in responses["/v1/queues/orders/jobs/external?external_id=row"]:
            assert responses[named]["jobs"] == [without(single, "body")]
        return {path: response for path, response in responses.items() if "secret" in repr(response)}


@pytest.fixture
async def job(client: Client) -> Job:
    """A job that has failed in `orders`."""
    job = Job(client)
    await job.start()
    await job.run("nack")
    await job.run("reject")
    return job


async def test_the_error_and_the_content_of_a_dead_letter_belong_to_the_queue_that_it_has_left(job: Job) -> None:
    await job.run("nack")  # a worker of the dead-letter queue
    await job.lease()
    status = await job.status()
    assert (status["reason"], status["nack_reason"], status["body"]) == ("rejected: own error", "own error", "order 7")
    assert status["dead_letter"]["traceback"] == "own traceback"
    story = await job.story()
    assert (story["queue"], story["events"][1]["by"]) == ("orders.dead", "own worker")
    assert await job.leaks() == {}


@pytest.mark.sweep
@pytest.mark.parametrize("end", ["ack", "cancel", "purge"])
async def test_the_own_error_outlasts_the_dead_letter(job: Job, end: str) -> None:
    if end == "purge":
        await job.send("POST", "/v1/queues/orders.dead/purge")
    else:
        await (job.run("ack") if end == "ack" else job.act("cancel"))
    assert (await job.status())["nack_reason"] == "own error"
    assert await job.leaks() == {}


async def test_the_state_the_progress_and_the_result_follow_the_id(job: Job) -> None:
    await job.redrive("secret")
    await job.act("edit", {"body": "secret body", "attributes": {"a": "secret"}, "group": "secret"})
    await job.lease()
    await job.settle("extend", progress=50)
    status = await job.status()
    assert (status["state"], status["progress"], await job.leaks()) == ("leased", 50, {})
    assert (await job.status(BOTH))["body"] == "secret body"

    story = await job.story()
    assert story["text"] == "It is leased in a queue for which the token lacks the scope `read`."
    assert story["events"][-1]["text"] == "redriven to another queue"

    await job.settle("ack", results=[42])
    assert ((await job.status())["result"], (await job.story())["state"], await job.leaks()) == (42, "acked", {})


async def test_a_foreign_error_stays_hidden_after_its_dead_letter_is_purged(job: Job) -> None:
    await job.redrive("secret")
    await job.run("nack")
    await job.run("reject")
    job.client.replica.later(30)
    for _ in "before", "after":
        assert ((await job.status())["reason"], await job.leaks()) == ("rejected", {})
        assert (await job.status(BOTH))["reason"] == "rejected: secret error"
        await job.send("POST", "/v1/queues/secret.dead/purge")


@pytest.mark.machine_version(versions.ERROR_QUEUES - 1)
async def test_an_older_outcome_hides_the_error_of_its_dead_letter(job: Job) -> None:
    assert (await job.status())["reason"] == "rejected: own error"
    await job.redrive("secret")
    await job.run("reject")
    assert ((await job.status())["reason"], await job.leaks()) == ("rejected", {})


async def test_a_refusal_does_not_name_the_new_queue(job: Job) -> None:
    await job.redrive("secret")
    message = f"/v1/queues/orders/messages/{job.id}"
    for action, body in ("cancel", {}), ("reschedule", {"delay_seconds": 1}):
        problem = await job.request("POST", f"{message}/{action}", body)
        assert (problem["status"], "secret" in repr(problem)) == (403, False)
        assert "on secret" in (await job.request("POST", f"{message}/{action}", body, (*OWN, "read:secret")))["detail"]


async def test_a_history_without_an_outcome_is_refused_without_the_name(client: Client) -> None:
    job = Job(client)
    await job.start()
    await job.send("PUT", "/v1/queues/orders", {"dead_letter_queue": "secret"})
    await job.run("reject")
    problem = await job.story()
    assert (problem["status"], "secret" in repr(problem)) == (403, False)


async def test_a_message_brings_its_earlier_history_into_a_readable_queue(job: Job) -> None:
    now_id = (await job.place())["now_id"]
    story = await job.request("GET", f"/v1/messages/{now_id}/story", grants=("read:orders.dead",))
    assert story["events"][1]["by"] == "own worker"


async def test_a_history_omits_the_time_in_another_queue_after_the_job_has_returned(job: Job) -> None:
    await job.redrive("secret")
    await job.run("reject")
    await job.redrive("orders")
    await job.run("ack")
    assert [event["queue"] for event in (await job.story())["events"]][-2:] == ["orders.dead", "orders"]
    assert await job.leaks() == {}


async def test_the_history_of_a_chain_hides_a_later_step_that_has_moved(client: Client) -> None:
    step = Job(client)
    await step.start()
    await step.run("ack")
    message = {"body": 1, "then": [{"queue": "orders", "body": "order 8"}]}
    first = (await step.send("POST", "/v1/queues/first/messages", message))["messages"][0]["id"]
    await step.send("POST", "/q/first/take")
    step.id = (await step.send("GET", f"/v1/messages/{first}/story"))["chain"][0]["id"]
    await step.redrive("secret")
    await step.act("edit", {"body": "secret body"})
    for verb, state in ("nack", "ready"), ("reject", "dead"):
        await step.run(verb)
        story = await step.request("GET", f"/v1/messages/{first}/story", grants=("read:first", "read:orders"))
        assert (story["chain"][0]["state"], "secret" in repr(story)) == (state, False)


async def take_random_step(job: Job, generator: random.Random) -> None:
    """A message that returns to `orders` would bring its content and its last error along, so none returns."""
    is_dead_letter = (await job.place())["queue"].endswith(".dead")
    action = generator.choice(["redrive", "redrive", "nack", "nack", "reject", "edit", "wait"])
    if action == "redrive" and job.queue != "secret":
        await job.redrive("secret")
    elif action == "edit" and job.queue.startswith("secret"):
        await job.act("edit", {"body": "secret body", "attributes": {"raftq_id": "row", "a": "secret"}})
    elif action == "wait":
        job.client.replica.later(700)
    elif action == "nack" or not is_dead_letter:
        await job.run("reject" if action == "reject" else "nack")


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(6))
async def test_no_route_reveals_the_other_queue_whatever_happens_there(client: Client, seed: int) -> None:
    generator = random.Random(seed)
    job = Job(client)
    await job.start(then=[{"queue": "first", "body": 1, "when": "failed"}] if seed % 2 else [])
    for _ in range(6 * seed):  # the longer runs overflow the history
        await take_random_step(job, generator)
        assert await job.leaks() == {}
    await (job.run("ack") if seed % 3 else job.act("cancel"))
    assert await job.leaks() == {}
    assert (await job.status())["state"] == (await job.status(("read:*",)))["state"]


@pytest.mark.parametrize(("grants", "queues"), [((), []), (("read:secret.dead",), ["secret.dead"])])
async def test_a_batch_names_only_the_visible_queues_of_its_dead_letters(
    client: Client, grants: tuple[str, ...], queues: list[str]
) -> None:
    job = Job(client)
    await job.send("PUT", "/v1/batches/orders.7", {"then": []})
    await job.start(batch="orders.7")
    await job.run("reject")
    await job.redrive("secret")
    await job.run("reject")
    grants = ("read:orders", "read:orders.*", *grants)

    batch = await job.request("GET", "/v1/batches/orders.7", grants=grants)
    [listed] = (await job.request("GET", "/v1/batches?prefix=orders.", grants=grants))["batches"]
    causes = (await job.request("GET", "/v1/causes", grants=grants))["causes"]
    [cause] = [cause for cause in causes if cause["type"] == "waiting-batch"]

    assert (batch["dead_letters"], batch["dead_letter_queues"], listed["dead_letter_queues"]) == (1, queues, queues)
    assert "secret" not in repr(cause)
