from __future__ import annotations

from typing import Any

NUMBER_MAX = (1 << 63) - 2
#: One whole message of each kind, as the first nodes of this protocol send it: they leave out what came later.
WHOLE: dict[str, dict[str, Any]] = {
    "append": {
        "term": 3, "round": 9, "prev_index": 7, "prev_term": 2, "commit": 7, "compact": 0,
        "entries": [(3, b"\x00one"), (3, b"\x01")], "wall": -1, "lease": 5,
    },
    "append_answer": {
        "term": 3, "round": 9, "ok": True, "match": 8, "prev_index": 7, "hint": 0, "applied": 7,
        "wall": 1, "low": False,
    },
    "prevote": {"term": 4, "last_index": 8, "last_term": 3, "transfer": False},
    "prevote_answer": {"term": 3, "asked": 4, "granted": True},
    "vote": {"term": 4, "last_index": NUMBER_MAX, "last_term": 3, "transfer": True},
    "vote_answer": {"term": 4, "asked": 4, "granted": False},
    "timeout_now": {"term": 3},
    "echo": {"term": 3, "round": 9},
    "ping": {},
    "stopping": {},
    "digest": {"index": 8, "digest": "00ff"},
    "digest_awaited": {"index": 8},
    "digest_asked": {},
    "outdated": {"request": b"r"},
    "outdated_answer": {"reason": "n4 is a learner"},
    "quarantine_asked": {"owner": "queue default/jobs", "error": "KeyError", "text": "leases.py:7", "release": "0.5.0"},
    "halt": {"applied": 8, "halt": b""},
    "digest_running": {"index": 8},
    "verified": {"result": b"\x80"},
    "damaged": {},
    "corrupt": {"index": 7},
    "standby_lags": {"lags": {"a": ("uuid", 1_700_000_000_000, 20)}, "low": ["a"]},
    "roster": {"known": {"a": ("uuid", 1, 8)}},
    "commands": {"first": 1, "seen": 8, "commands": [(b"\x92\x01", 1, "client", "token", b"digest")]},
    "placed": {"term": 3, "index": 8, "numbers": [1, 2], "positions": [0, 5]},
    "committed": {"term": 3, "commit": 8},
    "outcomes": {"refused": [(1, "NotLeader", "b")], "replies": [(2, 8, 0, -1, b"\x91", b"\xc0")]},
    "index_asked": {"number": 1},
    "index": {"term": 3, "number": 1, "index": 8},
    "call": {"number": 1, "name": "remove", "data": b"\xa1a", "token": "t", "digest": b"d"},
    "result": {"number": 1, "error": None, "data": b""},
    "waiting": {"queues": {"default/jobs": (1, 0)}},
    "wake": {"queues": {"default/jobs": 1}},
    "sources": {},
    "snapshot_offer": {"term": 3, "index": 8, "snapshot_term": 3, "bytes": 100, "tables_bytes": 200, "id": "x"},
    "snapshot_refused": {"missing_bytes": 1, "error": "", "waits": True},
    "snapshot_size": {"tables_bytes": 1},
    "snapshot_ask": {"term": 3, "id": "x", "offset": 0},
    "snapshot_chunk": {"term": 3, "id": "x", "offset": 0, "data": b"\xff", "checksum": (1 << 64) - 1},
}  # fmt: skip
