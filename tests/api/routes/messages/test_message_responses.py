"""The fast path for leased messages that have only a JSON body."""

from itertools import product

import msgspec

from raftq.api.http.responses import MSGPACK
from raftq.api.routes.messages.large_json import BodyConverter
from raftq.api.routes.messages.message_responses import leased_message
from raftq.queues import message_format
from raftq.queues.replies import Leased
from raftq.queues.views.view import Delivery


async def test_the_fast_path_gives_the_same_bytes_as_the_general_path(monkeypatch):
    texts = b"null", b"1" * 30, b'["%b"]' % (b"x" * 600)
    forms = {}, {"kind": message_format.BINARY}, {"group": b"g"}, {"attributes": b'{"a":1}'}
    stored = [message_format.pack_message(text, **form) for text, form in product(texts, forms)]
    stored += message_format.with_sender(stored, "shop")
    extras = {}, {"nack_reason": ""}, {"progress": b"1"}, {"batch": ""}, {"batch": "default/b"}, {"expires_at_ms": 0}

    async def responses():
        found = []
        for data, extra, keeps_text in product(stored, extras, (False, True)):
            body = await BodyConverter(MSGPACK, keeps_text=keeps_text).convert(data)
            message = leased_message(Leased(6, 7, [], 8), "r", Delivery(1, 2, 3, 4, 5, data, **extra), MSGPACK, body)
            found.append(msgspec.msgpack.encode(message))
        return found

    fast = await responses()
    monkeypatch.setattr(message_format, "plain_prefix", lambda _data: None)
    assert fast == await responses()
