"""The commands `raftq node`, which runs one node, and `raftq doctor`, which checks its settings.

Each setting in `node/settings/config.py` has a flag.
"""

import gc
import os
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, cast

import click

from raftq.cli.common.option_types import PATH
from raftq.cli.common.output import echo
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.settings import config_sources, config_table
from raftq.node.settings.config import Config


def setting_flags(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add --config and a flag for each node setting. `load_config` turns their values into a Config."""
    for row in reversed(config_table.rows()):
        command = _option(row)(command)
    return click.option("--config", "config_file", type=PATH, help="TOML file with settings.  [default: RAFTQ_CONFIG]")(
        command
    )


def load_config(config_file: Path | None, flags: Mapping[str, str | None]) -> Config:
    """Load the node's settings from the flags, the environment and the config file. Raises Fatal(CONFIG)."""
    overrides = {name: value for name, value in flags.items() if value is not None}
    return config_sources.load(overrides, os.environ, config_file)


def _option(row: config_table.Row) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    flag = config_sources.flag(row.name)
    text = row.help.replace("`", "")
    if config_sources.is_switch(row.name):
        return click.option(flag, row.name, is_flag=True, flag_value="true", default=None, help=text)
    shown = "required" if row.required else row.default
    default = f"  [{shown}]" if shown else ""
    option = partial(click.option, flag, row.name, metavar=_metavar(row), help=f"{text}{default}")
    # --members may be repeated. If only the last value counted, a node could start a cluster of its own.
    return option(multiple=True, callback=_join_values) if row.name == "members" else option()


def _join_values(_context: click.Context, _parameter: click.Parameter, values: tuple[str, ...]) -> str | None:
    return ",".join(values) if values else None


def _metavar(row: config_table.Row) -> str:
    return "|".join(row.choices) if row.choices else row.kind.removeprefix("a ").split()[0].rstrip(",").upper()


@contextmanager
def hide_packages(*packages: str) -> Iterator[None]:
    """Make imports of these packages fail within the `with` block.

    structlog and pysyncobj import them if they are installed, for features that no node uses. That costs 5 MiB of
    memory.
    """
    hidden = [name for name in packages if name not in sys.modules]
    sys.modules.update(dict.fromkeys(hidden, cast("Any", None)))  # a None entry in sys.modules makes the import fail
    try:
        yield
    finally:
        for name in hidden:
            del sys.modules[name]


@contextmanager
def hide_system_certificates() -> Iterator[None]:
    """Keep OpenSSL from loading the system's CA certificates within the `with` block.

    When aiohttp is imported, it loads them twice for its HTTP client, which no node uses. That costs 2 MiB of memory.
    """
    before = os.environ.get("SSL_CERT_FILE")
    os.environ["SSL_CERT_FILE"] = os.devnull
    try:
        yield
    finally:
        if before is None:
            del os.environ["SSL_CERT_FILE"]
        else:
            os.environ["SSL_CERT_FILE"] = before


@click.command()
@setting_flags
@click.option("--until-stdin-closes", is_flag=True, help="Stop when standard input closes, as when the parent ends.")
def node(config_file: Path | None, until_stdin_closes: bool, **flags: str | None) -> int:
    """Run one node.

    A flag overrides an environment variable, such as RAFTQ_NODE_ID for --node-id. A variable overrides the file that
    --config names.
    """
    node_config = load_config(config_file, flags)
    gc.disable()  # the imports create many objects and little garbage
    with hide_packages("rich", "cryptography", "greenlet"), hide_system_certificates():
        from raftq.node import main  # slow to import, so invalid settings are reported first

    gc.freeze()
    gc.set_threshold(100_000)  # a started node sets its own limit
    gc.enable()
    return main.run(node_config, until_stdin_closes=until_stdin_closes)


@click.command()
@setting_flags
@click.option(
    "--ca",
    type=PATH,
    envvar="RAFTQ_CA",
    help="The CA file that clients use.  [default: RAFTQ_CA, or else peer_tls_ca and the system's CAs]",
)
def doctor(config_file: Path | None, ca: Path | None, **flags: str | None) -> None:
    """Check the settings, certificates and secrets of a node without starting it.

    Pass the same flags as to `raftq node`. The exit code is 10 if the node would refuse to start. The check does not
    read the data folder, so you can run it while the node is running.

    The command also checks the certificates as a client and as another node would: the whole chain, its dates, and the
    host of each URL in api_url.
    """
    from raftq.node import network_exposure  # imported lazily: they are slow to import
    from raftq.node import startup_checks as checks
    from raftq.node.credentials import (
        certificate_checks,  # imported lazily: they are slow to import
        security,  # imported lazily: they are slow to import
    )

    node_config = load_config(config_file, flags)
    if (refusal := network_exposure.refusal_reason(node_config)) is not None:
        raise Fatal(Exit.CONFIG, refusal)
    credentials = security.load(node_config)
    certificate_warnings = [warning.line for files in credentials.certificate_sets for warning in files.warnings()]
    try:
        certificate_warnings += certificate_checks.problems(node_config, credentials, ca)
    except ValueError as error:
        certificate_warnings.append(f"the checks of a client were left out: {error}")
    problems = [
        *checks.reachability_warnings(node_config),
        *network_exposure.warnings(node_config),
        *certificate_warnings,
    ]
    echo("\n".join(dict.fromkeys(problems)) or "nothing is wrong")
