"""Every alert links to its runbook, and the commands in the pages for operators are valid."""

import re
import shlex
import subprocess
from collections.abc import Iterator

import click
import pytest
import yaml

from raftq.api.diagnosis.cause_types import TEMPLATES
from raftq.cli.commands import raftq
from tests.docs.blocks import PARSED, ROOT, of

ALERTS = {
    rule["alert"]: rule
    for group in yaml.safe_load((ROOT / "deploy" / "prometheus" / "alerts.yml").read_text(encoding="utf-8"))["groups"]
    for rule in group["rules"]
}
RUNBOOKS = dict(
    section.split("\n", 1) for section in (ROOT / "docs" / "runbooks.md").read_text(encoding="utf-8").split("\n## ")[1:]
)
#: A call of `raftq` in a line of shell code, up to the next operator or comment.
_CALL = re.compile(r"(?:^ *|[|;&] |\$ |until |sudo -u raftq )raftq ([a-z][^|;&<>#\n]*)", re.MULTILINE)
#: A word that the shell passes only if a variable is not empty.
_OPTIONAL_WORD = re.compile(r"\$\{\w+:\+([^}]+)\}")


def test_there_is_one_runbook_for_each_alert() -> None:
    assert list(RUNBOOKS) == list(ALERTS)


@pytest.mark.sweep
@pytest.mark.parametrize("alert", ALERTS)
def test_an_alert_links_to_a_runbook_with_severity_meaning_and_fix(alert: str) -> None:
    link = f"runbooks.md#{alert.lower()}"
    assert ALERTS[alert]["annotations"]["runbook_url"] == f"docs/{link}"
    assert re.match(rf"\nSeverity: {ALERTS[alert]['labels']['severity']}\. \w", RUNBOOKS[alert])
    assert RUNBOOKS[alert].count("\n**Fix.**") == 1


@pytest.mark.sweep
@pytest.mark.parametrize("alert", ALERTS)
def test_a_runbook_describes_or_links_the_cause_that_fires_its_alert(alert: str) -> None:
    for cause in re.findall(r'type="([a-z-]+)"', ALERTS[alert]["expr"]):
        assert f"### `{cause}`" in RUNBOOKS[alert] or f"](#{cause})" in RUNBOOKS[alert]


def test_every_cause_that_needs_an_operator_is_in_a_runbook() -> None:
    described = re.findall(r"^### `(.+)`", "".join(RUNBOOKS.values()), re.MULTILINE)
    assert {name for name, template in TEMPLATES.items() if template.level == "stuck"} <= set(described)


def parse(call: str, *, is_complete: bool) -> None:
    """Parse the arguments of a `raftq` command without running it. Raises click.UsageError if they are invalid.

    Running text often names a command without its arguments, so only a complete call must have the required ones.
    """
    words = shlex.split(_OPTIONAL_WORD.sub(r"\1", call))
    command: click.Command = raftq
    context = click.Context(command)
    while isinstance(command, click.Group) and words and not words[0].startswith("-"):
        name = words.pop(0)
        subcommand = command.get_command(context, name)
        if subcommand is None:
            raise click.UsageError(f"no command {name}")
        command, context = subcommand, click.Context(subcommand, context)
    if not is_complete:
        known = {name for option in command.params for name in (*option.opts, *option.secondary_opts)}
        if unknown := [word for word in words if word.startswith("--") and word not in known]:
            raise click.NoSuchOption(unknown[0])
        return
    values, extra, _ = command.make_parser(context).parse_args(words)
    if extra:
        raise click.UsageError(f"unexpected arguments {extra}")
    for parameter in command.params:
        value = values.get(parameter.name or "")
        if parameter.required and not isinstance(value, str | tuple | list):
            raise click.MissingParameter(param=parameter)
        # The files and folders of the examples do not exist here.
        if isinstance(value, str) and not isinstance(parameter.type, click.Path | click.File):
            parameter.type.convert(value, parameter, context)


def calls(page: str) -> Iterator[tuple[str, bool]]:
    """Yield the arguments of each `raftq` command in a page, and whether the command is in a code block."""
    for block in of(ROOT / page):
        if block.language in {"sh", "console"}:
            yield from ((call, True) for call in _CALL.findall(block.text.replace("\\\n", "")))
    yield from ((call, False) for call in re.findall(r"`raftq ([^`]+)`", (ROOT / page).read_text(encoding="utf-8")))


@pytest.mark.sweep
@pytest.mark.parametrize(
    "page",
    [
        *PARSED,
        "docs/operating/by-hand.md",
        "docs/operating/docker-machines.md",
        "docs/operating/kubernetes.md",
        "docs/operating/machines.md",
        "docs/operating/monitoring.md",
        "docs/reference/setup.md",
    ],
)
def test_raftq_accepts_the_commands_of_the_page(page: str) -> None:
    found = list(calls(page))
    assert found
    for call, is_complete in found:
        try:
            parse(call, is_complete=is_complete)
        except click.UsageError as error:
            pytest.fail(f"raftq {call}: {error.format_message()}")


@pytest.mark.parametrize(
    "call", ["clustre", "cluster mend", "why --silence paused", "why a b", "move jobs", "queues pause jobs --for soon"]
)
def test_an_invalid_command_is_detected(call: str) -> None:
    with pytest.raises(click.UsageError):
        parse(call, is_complete=True)


@pytest.mark.sweep
@pytest.mark.parametrize("page", PARSED)
def test_the_shell_accepts_the_code_blocks_of_the_page(page: str) -> None:
    script = "".join(block.text for block in of(ROOT / page) if block.language == "sh")
    checked = subprocess.run(["bash", "-n"], input=script, capture_output=True, text=True, check=False)
    assert (checked.returncode, checked.stderr) == (0, "")
