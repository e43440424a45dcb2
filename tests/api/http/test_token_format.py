import hashlib

import pytest

from raftq.api.http import token_format
from raftq.api.http.token_format import Token


def test_a_token_reads_back_from_its_text() -> None:
    made = token_format.new()
    assert token_format.parse(token_format.text(made)) == made
    assert len(made.id) == 12
    assert len(made.secret) == 43


def test_two_tokens_differ_in_id_and_secret() -> None:
    one, other = token_format.new(), token_format.new()
    assert one.id != other.id
    assert one.secret != other.secret


def test_a_secret_may_contain_underscores() -> None:
    assert token_format.parse(f"rq_0123456789ab_{'_' * 43}") == Token("0123456789ab", "_" * 43)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "rq_",
        "rq__",
        f"rq_0123456789ab_{'a' * 42}",
        f"rq_0123456789ab_{'a' * 44}",
        f"rq_0123456789ab_{'a' * 43}\n",
        f"rq_0123456789AB_{'a' * 43}",
        f"rq_0123456789a_{'a' * 43}",
        f"RQ_0123456789ab_{'a' * 43}",
        f" rq_0123456789ab_{'a' * 43}",
        f"rq_0123456789ab_{'a' * 42}+",
        f"rq_0123456789ab_{'a' * 42}é",
        f"rq_\u0660123456789ab_{'a' * 43}",
    ],
)
def test_other_texts_are_not_tokens(text: str) -> None:
    assert token_format.parse(text) is None


def test_the_digest_is_sha_256_of_the_secret() -> None:
    assert token_format.digest("abc") == hashlib.sha256(b"abc").digest()


def test_repr_hides_the_secret() -> None:
    made = token_format.new()
    assert made.secret not in f"{made!r} {made} {[made]}"
    assert made.id in repr(made)
