"""Every combination of the flags of `raftq restore` selects the right restore, or is refused with a flag to correct."""

import re
from dataclasses import fields
from datetime import UTC, datetime
from functools import cache
from itertools import product
from pathlib import Path

import click
import pytest

from raftq.cli.backups.commands import restore
from raftq.cli.backups.restore_modes import (
    ClusterStart,
    LocalRestore,
    NodeRestore,
    QueueRestore,
    RestoreFlags,
    StrandedRestore,
    choose_mode,
)
from raftq.node.local.local_cluster import FIRST_PORT
from raftq.node.settings.config_sources import FIELDS

NOW_MS = 1_800_000_000_000
DAY_MS = 86_400_000
#: Flag -> its parameter, and a value.
FLAGS = {
    "--nodes": ("nodes", 5),
    "--port": ("port", 9000),
    "--at-ms": ("at_ms", NOW_MS),
    "--restart-retention": ("restarts_retention", True),
    "--reset-clock": ("resets_clock", True),
    "--revoke": ("revoke", ["0123456789ab"]),
    "--queue": ("queue", "jobs"),
    "--as": ("target", "other"),
    "--add": ("adds", True),
    "--again": ("again", True),
    "--partial": ("is_partial", True),
    "--stranded": ("stranded", True),
    "--since": ("since", datetime.fromtimestamp(5, UTC)),
    "--config": ("config_file", Path("raftq.toml")),
    "--node-id": ("node_id", "n1"),
    "--data": ("data", "folder"),
}
ACCEPTED = {
    LocalRestore: {"--nodes", "--port", "--restart-retention", "--reset-clock", "--revoke", "--data"},
    NodeRestore: {"--at-ms", "--restart-retention", "--reset-clock", "--revoke", "--config", "--node-id", "--data"},
    QueueRestore: {"--queue", "--as", "--add", "--again", "--partial"},
    StrandedRestore: {"--stranded", "--queue", "--since", "--again", "--partial"},
}


def choose(*flags, variables=(), **options):
    return choose_mode(RestoreFlags.of(dict(map(FLAGS.get, flags)) | options), variables, NOW_MS)


@cache
def outcomes():
    """Return each set of flags with its mode, or with the text of its refusal."""
    found = []
    for parts in product(*[((), (flag,)) for flag in FLAGS]):
        flags = sum(parts, ())
        try:
            found.append((set(flags), choose(*flags)))
        except click.UsageError as error:
            found.append((set(flags), error.message))
    return found


def meant_mode(flags):
    if "--stranded" in flags:
        return StrandedRestore
    if "--queue" in flags:
        return QueueRestore
    return NodeRestore if flags & {"--config", "--node-id"} else LocalRestore


def test_the_flags_here_are_those_of_the_command():
    passed = {option.name for option in restore.params if isinstance(option, click.Option) and option.expose_value}
    own = {field.name for field in fields(RestoreFlags)} - {"settings"}
    assert passed == own | FIELDS.keys()
    assert own <= {name for name, _ in FLAGS.values()}


@pytest.mark.sweep
def test_flags_select_their_restore_unless_it_does_not_accept_them():
    for flags, outcome in outcomes():
        meant = meant_mode(flags)
        restarts_retention = bool(flags & {"--restart-retention", "--reset-clock"})
        lacks_time = meant is NodeRestore and restarts_retention and "--at-ms" not in flags
        is_valid = flags <= ACCEPTED[meant] and not lacks_time
        assert type(outcome) is (meant if is_valid else str), flags


@pytest.mark.sweep
def test_a_refusal_names_a_flag_that_is_wrong_or_missing():
    for flags, outcome in outcomes():
        if isinstance(outcome, str):
            wrong = flags - ACCEPTED[meant_mode(flags)] or {"--at-ms"}
            assert wrong & set(re.findall(r"--[a-z-]+", outcome)), (flags, outcome)


def test_each_restore_gets_the_values_of_its_flags():
    for flags, mode in outcomes():
        if isinstance(mode, str):
            continue

        start = ClusterStart(
            restarts_retention="--restart-retention" in flags,
            resets_clock="--reset-clock" in flags,
            revoked=frozenset(["0123456789ab"] if "--revoke" in flags else []),
        )
        copying = {"is_partial": "--partial" in flags, "again": "--again" in flags}
        match mode:
            case LocalRestore():
                assert mode.start == start
                assert mode.data == ("folder" if "--data" in flags else "data")
                assert mode.nodes == (5 if "--nodes" in flags else 3)
                assert mode.port == (9000 if "--port" in flags else FIRST_PORT)
            case NodeRestore():
                assert mode.start == start
                assert mode.at_ms == (NOW_MS if "--at-ms" in flags else 0)
                assert mode.config_file == (Path("raftq.toml") if "--config" in flags else None)
                assert mode.settings == dict(FLAGS[flag] for flag in flags & {"--node-id", "--data"})
            case QueueRestore():
                target = "other" if "--as" in flags else "jobs"
                assert mode == QueueRestore(queue="jobs", target=target, adds="--add" in flags, **copying)
            case StrandedRestore():
                queue = "jobs" if "--queue" in flags else None
                assert mode == StrandedRestore(queue=queue, since_ms=5000 if "--since" in flags else None, **copying)


@pytest.mark.parametrize("variable", ["RAFTQ_CONFIG", "RAFTQ_NODE_ID"])
def test_a_variable_can_name_the_node_of_a_full_restore(variable):
    assert isinstance(choose(variables=[variable]), NodeRestore)
    assert isinstance(choose("--queue", variables=[variable]), QueueRestore)


@pytest.mark.parametrize(
    ("lists", "ids"), [([""], ""), (["{a},{b}"], "ab"), (["{b}, {a},"], "ab"), (["{a}", "", "{b},{a}"], "ab")]
)
def test_all_lists_of_revoked_tokens_count(lists, ids):
    mode = choose(revoke=[text.format(a="a" * 12, b="b" * 12) for text in lists])
    assert mode.start.revoked == {letter * 12 for letter in ids}


@pytest.mark.parametrize("wrong", ["0123456789a", "shop", "rq_0123456789ab_secret"])
def test_a_mistyped_token_id_is_refused_and_not_printed(wrong):
    with pytest.raises(click.UsageError, match="12 hex digits") as refusal:
        choose(revoke=[f"{'a' * 12},{wrong}"])
    assert wrong not in refusal.value.message


def test_a_setting_that_is_not_given_is_no_flag():
    assert isinstance(choose(node_id=None, cluster_id=None), LocalRestore)


@pytest.mark.parametrize("flag", ["--restart-retention", "--reset-clock"])
@pytest.mark.parametrize("sign", [-1, 1])
def test_the_retention_restarts_at_most_a_day_from_now(flag, sign):
    assert choose("--node-id", flag, at_ms=NOW_MS + sign * DAY_MS).at_ms == NOW_MS + sign * DAY_MS
    with pytest.raises(click.UsageError, match="more than a day"):
        choose("--node-id", flag, at_ms=NOW_MS + sign * (DAY_MS + 1))


def test_another_restore_takes_any_time_in_milliseconds():
    for at_ms in 1, NOW_MS + 365 * DAY_MS:
        assert choose("--node-id", at_ms=at_ms).at_ms == at_ms
    with pytest.raises(click.UsageError, match="in milliseconds"):
        choose("--node-id", at_ms=NOW_MS * 1000)


def test_stranded_messages_since_before_1970_are_all_messages():
    assert choose("--stranded", since=datetime(1960, 1, 1, tzinfo=UTC)).since_ms == 0
