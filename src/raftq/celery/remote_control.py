"""Hooks for what workers tell each other and `celery inspect`."""

import re
from typing import Any


def compatible_transports(celery_transports: set[str]) -> set[str]:
    """A new worker asks the others which tasks are revoked. Gossip stays off: each worker would read each heartbeat."""
    return {*celery_transports, "raftq"}


def filter_hidden_settings(celery_filter: Any, conf: Any) -> dict[str, Any]:
    """`inspect conf` and `report` hide the password in `broker_url`, but not in Django's `CELERY_BROKER_URL`."""
    return {name: _hide_tokens(value) for name, value in celery_filter(conf).items()}


def _hide_tokens(value: Any) -> Any:
    if type(value) in (list, tuple):
        return type(value)(map(_hide_tokens, value))
    return re.sub(r"(raftqs?://[^:@/;]*:)[^@;]+@", r"\1********@", value) if type(value) is str else value
