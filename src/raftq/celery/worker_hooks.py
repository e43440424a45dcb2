"""Adapts Celery's worker to raftq. Applications with other brokers behave as before."""

from __future__ import annotations

import re
import sys
from importlib import import_module
from typing import Any

from celery.app import utils
from celery.worker.consumer import Connection, Mingle
from kombu.utils.url import maybe_sanitize_url

from raftq.celery import unsent_tasks


def install() -> None:
    if "raftq" not in Mingle.compatible_transports:
        # A new worker asks the others which tasks are revoked. Gossip stays off: each worker would read each heartbeat.
        Mingle.compatible_transports.add("raftq")
        _hide_tokens_from_stats()
        _hide_tokens_from_settings()
        unsent_tasks.install()
    if "celery.apps.worker" in sys.modules:  # producers do without these, and a worker's processes inherit them
        import_module("aiohttp")
        import_module("raftq.celery.suspects")


def _hide_tokens_from_stats() -> None:
    """`inspect stats` leaves out the password of the first broker URL, but shows the other URLs in full."""
    celery_info = Connection.info

    def info(step: Any, consumer: Any) -> Any:
        stats = celery_info(step, consumer)
        if isinstance(broker := stats["broker"], dict) and broker.get("alternates"):
            broker["alternates"] = [maybe_sanitize_url(url) for url in broker["alternates"]]
        return stats

    Connection.info = info


def _hide_tokens_from_settings() -> None:
    """`inspect conf` and `inspect report` hide the password in `broker_url`, but not in `broker_read_url`."""
    celery_filter = utils.filter_hidden_settings

    def hide(value: Any) -> Any:
        if type(value) in (list, tuple):
            return type(value)(map(hide, value))
        return re.sub(r"(raftqs?://[^:@/;]*:)[^@;]+@", r"\1********@", value) if type(value) is str else value

    utils.filter_hidden_settings = lambda conf: {name: hide(value) for name, value in celery_filter(conf).items()}
