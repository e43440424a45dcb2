"""`raftq node` runs one node, and `raftq doctor` checks its settings. Each setting in `node/config.py` has a flag."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, cast

import click

from raftq.cli.option_types import PATH
from raftq.node import config_sources, config_table
from raftq.node.config import Config
from raftq.node.exit_codes import Exit, Fatal


def setting_flags(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add --config and a flag for each setting. `config` makes a Config of their values."""
    for row in reversed(config_table.rows()):
        command = _option(row)(command)
    return click.option("--config", "config_file", type=PATH, help="TOML file with settings.  [default: RAFTQ_CONFIG]")(
        command
    )


def load_config(config_file: Path | None, flags: dict[str, str | None]) -> Config:
    """Raises Fatal(CONFIG)."""
    overrides = {name: value for name, value in flags.items() if value is not None}
    return config_sources.load(overrides, os.environ, config_file)


def _option(row: config_table.Row) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    flag, text = config_sources.flag(row.name), row.help.replace("`", "")
    if config_sources.is_switch(row.name):
        return click.option(flag, row.name, is_flag=True, flag_value="true", default=None, help=text)
    default = "  [required]" if row.required else f"  [{row.default}]" if row.default else ""
    option = partial(click.option, flag, row.name, metavar=_metavar(row), help=f"{text}{default}")
    # Given once for each member, only the last one would count, and a node could start a cluster of its own.
    return option(multiple=True, callback=_join_values) if row.name == "members" else option()


def _join_values(_context: click.Context, _parameter: click.Parameter, values: tuple[str, ...]) -> str | None:
    return ",".join(values) if values else None


def _metavar(row: config_table.Row) -> str:
    return "|".join(row.choices) if row.choices else row.kind.removeprefix("a ").split()[0].rstrip(",").upper()


@contextmanager
def hide_packages(*packages: str) -> Iterator[None]:
    """Let imports in the block fail for these packages.

    structlog and pysyncobj import them wherever they are installed, for parts that no node uses: 5 MiB of memory."""
    hidden = [name for name in packages if name not in sys.modules]
    sys.modules.update(dict.fromkeys(hidden, cast("Any", None)))  # Python then treats them as missing
    try:
        yield
    finally:
        for name in hidden:
            del sys.modules[name]


@click.command()
@setting_flags
@click.option("--until-stdin-closes", is_flag=True, help="Stop when standard input closes, as when the parent ends.")
def node(config_file: Path | None, until_stdin_closes: bool, **flags: str | None) -> int:
    """Run one node.

    A flag overrides an environment variable, such as RAFTQ_NODE_ID for --node-id. A variable overrides --config.
    """
    node_config = load_config(config_file, flags)
    with hide_packages("rich", "cryptography"):
        from raftq.node import main  # slow to import, so wrong settings are reported first

    return main.run(node_config, until_stdin_closes=until_stdin_closes)


@click.command()
@setting_flags
def doctor(config_file: Path | None, **flags: str | None) -> None:
    """Check the settings, certificates and secrets of a node without starting it.

    Give it the flags of `raftq node`. It ends with exit code 10 if the node would refuse to start. It does not look at
    the data folder, so the node may run meanwhile.
    """
    from raftq.node import network_exposure, security  # slow to import
    from raftq.node import startup_checks as checks

    node_config = load_config(config_file, flags)
    if (refusal := network_exposure.refusal_reason(node_config)) is not None:
        raise Fatal(Exit.CONFIG, refusal)
    certificate_sets = security.load(node_config).certificate_sets
    certificate_warnings = [warning.line for certificates in certificate_sets for warning in certificates.warnings()]
    problems = [
        *checks.reachability_warnings(node_config),
        *network_exposure.warnings(node_config),
        *certificate_warnings,
    ]
    click.echo("\n".join(problems) or "nothing is wrong")
