"""The fast paths for leased messages give the same bytes as the general path, for every field of a `Delivery`."""

from itertools import product

import msgspec

from raftq.api.http.responses import JSON, MSGPACK
from raftq.api.routes.messages.large_json import BodyConverter
from raftq.api.routes.messages.message_responses import leased_json, leased_message
from raftq.queues import message_format
from raftq.queues.replies import Leased
from raftq.queues.views.view import Delivery

REPLY = Leased(6, 7, [], 8)
#: Type of an optional field -> values to try. The empty ones find a test of truth where one for None is needed.
SAMPLES = {
    str | None: ["", "default/b"],
    int | None: [0, 9],
    bytes | None: [b"", b"1"],
    bytes: [b"1"],
    str: ["a"],
    int: [9],
    bool: [True],
}
OPTIONAL = [field for field in msgspec.structs.fields(Delivery) if not field.required]
EXTRAS = [{}, *({field.name: value} for field in OPTIONAL for value in SAMPLES[field.type])]


def deliveries():
    texts = b"null", b"1" * 30, b'["%b"]' % (b"x" * 20_000)
    forms = {}, {"kind": message_format.BINARY}, {"group": b"g"}, {"attributes": b'{"a":1}'}
    stored = [message_format.pack_message(text, **form) for text, form in product(texts, forms)]
    stored += message_format.with_sender(stored, "shop")
    return [Delivery(1, 2, 3, 4, 5, data, **extra) for data, extra in product(stored, EXTRAS)]


async def test_the_fast_path_for_one_message_gives_the_same_bytes_as_the_general_path(monkeypatch):
    async def responses():
        found = []
        for delivery, keeps_text in product(deliveries(), (False, True)):
            body = await BodyConverter(MSGPACK, keeps_text=keeps_text).convert(delivery.data)
            found.append(msgspec.msgpack.encode(leased_message(REPLY, "r", delivery, MSGPACK, body)))
        return found

    fast = await responses()
    monkeypatch.setattr(message_format, "plain_prefix", lambda _data: None)
    assert fast == await responses()


def test_the_json_template_gives_the_same_messages_as_the_general_path(monkeypatch):
    fast = b"".join(leased_json(REPLY, b"r", deliveries()))
    for delivery in deliveries():  # a lease of one message has a template of its own
        assert leased_json(REPLY, b"r", [delivery]) == leased_json(REPLY, b"r", [delivery, None])
    monkeypatch.setattr(message_format, "plain_prefix", lambda _data: None)
    general = [leased_message(REPLY, f"r.{slot}", delivery, JSON) for slot, delivery in enumerate(deliveries())]
    assert msgspec.json.decode(b"[%b]" % fast[1:]) == msgspec.json.decode(msgspec.json.encode(general))
