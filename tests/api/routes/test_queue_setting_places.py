"""Every queue setting is present wherever users and tests need it. A failure names the places that lack a setting."""

import re
from pathlib import Path

import pytest

from raftq.api.http import request_schemas, response_schemas
from raftq.cli.queues.queue_setting_options import SETTINGS
from raftq.client import settings
from raftq.queues.features.queue_options import OPTIONS

ROOT = Path(__file__).parents[3]


def words_in(*patterns: str) -> set[str]:
    return {
        word for pattern in patterns for path in ROOT.glob(pattern) for word in re.findall(r"\w+", path.read_text())
    }


def rows_of_manual() -> set[str]:
    first_cells = re.findall(r"^\| (`.*?) \|", (ROOT / "docs/writing-jobs/queues.md").read_text(), re.MULTILINE)
    return set(re.findall(r"\w+", " ".join(first_cells)))


#: Place -> the settings that it has, plus the settings that it leaves out on purpose.
SETTING_PLACES = {
    "QueueRequest in api/http/request_schemas.py": {*request_schemas.QueueRequest.__struct_fields__},
    "Queue in api/http/response_schemas.py": {*response_schemas.Queue.__struct_fields__},
    "QueueSettings in client/settings.py": {*settings.QueueSettings.__struct_fields__},
    "QueueChanges in client/settings.py": {*settings.QueueChanges.__annotations__, "partitions"},
    "QueueState in client/settings.py": {*settings.QueueState.__annotations__},
    "SETTINGS in cli/queues/queue_setting_options.py": {*SETTINGS, "paused", "partitions"},
    "AMOUNTS in api/dashboard/page/queue_actions.js": words_in("api/dashboard/page/queue_actions.js")
    | {"backoff", "dedup_window_seconds", "fair", "group_rate_limit", "partitions"},
    "the table of settings in docs/writing-jobs/queues.md": rows_of_manual(),
}
#: Place -> the words in it, which must include the stored name of each option.
OPTION_PLACES = {
    "the reference model in chaos/simulation/reference/": words_in("chaos/simulation/reference/**/*.py"),
    "a rule in tests/queues/model/": words_in("tests/queues/model/*.py", "tests/queues/test_model.py"),
    "_options in tests/queues/swarm/queue_commands.py": words_in("tests/queues/swarm/queue_commands.py"),
}
ALL_SETTINGS = {*request_schemas.QueueRequest.__struct_fields__, *(option.setting for option in OPTIONS.values())}
ALL_SETTINGS -= {
    "pause",
    "dead_letters_to",
    "inherited_retention_seconds",
}  # only accepted, so that a response can be sent back


@pytest.mark.sweep
@pytest.mark.parametrize("setting", sorted(ALL_SETTINGS))
def test_a_setting_is_in_every_place(setting: str) -> None:
    missing = [place for place, names in SETTING_PLACES.items() if setting not in names]
    for name, option in OPTIONS.items():
        if option.setting == setting:
            missing += [place for place, words in OPTION_PLACES.items() if name not in words]
    assert not missing, "\n".join([f"add {setting} to:", *missing])


def test_the_schema_test_expects_each_refusal_for_partitions() -> None:
    """The OpenAPI document cannot say that two settings exclude each other, so schemathesis sends them together."""
    expected = re.findall(r'"(.+)",', (ROOT / "tests/cluster/schemathesis_hooks.py").read_text())
    for option in OPTIONS.values():
        refusal = option.partition_refusal
        assert refusal is None or refusal.startswith(tuple(expected)), "add it to tests/cluster/schemathesis_hooks.py"
