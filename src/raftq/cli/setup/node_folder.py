"""The files of one node: their names, their paths after installation, and the text of the settings and the unit."""

import json
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from raftq.node.exit_codes import Exit, needs_operator
from raftq.node.settings import addresses, config_sources
from raftq.node.settings.config import Config

SETTINGS = "raftq.toml"
SECRET = "secret"  # noqa: S105 - a file name
FIRST_TOKEN = "first-token.json"  # noqa: S105 - a file name
CA = "ca.crt"
UNIT = "raftq.service"
BACKUP_TOKEN = "backup.token"  # noqa: S105 - a file name
RECORD = config_sources.BOOTSTRAP_RECORD

USER = "raftq"
ETC = Path("/etc/raftq")
DATA = Path("/var/lib/raftq")
UNITS = Path("/etc/systemd/system")

PROGRAM = "/opt/raftq/bin/raftq"
#: The exit codes of a node after which a restart would fail again. The codes from UNAVAILABLE on are those of commands.
_NO_RESTART = " ".join(f"{code:d}" for code in Exit if needs_operator(code) and code < Exit.UNAVAILABLE)
#: The setting is in the unit, where `upgrade_unit` adds it to installed nodes.
_WAIT_VARIABLE = config_sources.variable("wait_for_address")
UNIT_TEXT = f"""\
[Unit]
Description=raftq node
Wants=network-online.target
After=network-online.target
RequiresMountsFor={DATA}
# By default, systemd gives up after five failures within 10 seconds.
StartLimitIntervalSec=0

[Service]
Environment={_WAIT_VARIABLE}=true
User={USER}
ExecStart={PROGRAM} node --config {ETC / SETTINGS}
Restart=always
RestartSec=1
# After these exit codes, an operator must act first. `raftq --help` explains them.
RestartPreventExitStatus={_NO_RESTART}
TimeoutStopSec=15
LimitNOFILE=65536
NoNewPrivileges=true

[Install]
WantedBy=multi-user.target
"""


class NewNode(NamedTuple):
    name: str
    #: Host names and IP addresses, without brackets. Other nodes dial the first, and clients may use all of them.
    hosts: list[str]


class Network(NamedTuple):
    api_port: int
    peer_port: int
    #: Whether host names stand for IPv6 addresses.
    ipv6: bool

    def peer_address(self, node: NewNode) -> str:
        return host_and_port(node.hosts[0], self.peer_port)

    def api_urls(self, node: NewNode) -> list[str]:
        return [f"https://{host_and_port(host, self.api_port)}" for host in node.hosts]

    def listen_address(self, hosts: Sequence[str], port: int) -> str:
        """Return an address that accepts connections to `hosts`. Behind NAT, a machine cannot bind the hosts."""
        if len(hosts) == 1 and addresses.is_loopback(own := host_and_port(hosts[0], port)):
            return own
        has_ipv6 = any(":" in host if addresses.is_ip(host) else self.ipv6 for host in hosts)
        return f"[::]:{port}" if has_ipv6 else f"0.0.0.0:{port}"


def certificate_name(node: str) -> str:
    return f"{node}.crt"


def key_name(node: str) -> str:
    return f"{node}.key"


def load_settings(folder: Path) -> Config:
    """Load the settings in `folder` as the service does: without the caller's environment. Raises Fatal(CONFIG)."""
    return config_sources.load({}, {}, folder / SETTINGS)


def different_settings(config: Config, other: Config) -> list[str]:
    """Return the names of the settings that differ, except those that a recovery or the cluster itself changes."""
    compared = (name for name in config_sources.FIELDS if name not in ("join", "members", "bootstrap_record_file"))
    return [name for name in compared if getattr(config, name) != getattr(other, name)]


def hosts(config: Config) -> list[str]:
    """Return the hosts under which other nodes and clients reach the node."""
    of_urls = (urlsplit(url).hostname or "" for url in config.public_url.split(","))
    return list(dict.fromkeys([addresses.split(config.public_peer_address)[0].lower(), *of_urls]))


def api_addresses(config: Config) -> list[str]:
    """Return the host and port of each URL of the node."""
    urls = map(urlsplit, config.public_url.split(","))
    return [host_and_port(url.hostname or "", url.port or (443 if url.scheme == "https" else 80)) for url in urls]


def _narrow_listen_address(setting: str, node: NewNode, port: int, others: Sequence[Config]) -> str | None:
    """If each of the other nodes listens on only one address, return the corresponding address of a new node."""
    if not others or any(addresses.is_wildcard(getattr(other, setting)) for other in others):
        return None
    listen_hosts = [(addresses.split(getattr(other, setting))[0], hosts(other)) for other in others]
    of_same_machine = (host for host, public in listen_hosts if public[0] == node.hosts[0])
    host, public = listen_hosts[0]
    at_same_position = dict(zip(public, node.hosts, strict=False)).get(host, node.hosts[0])
    return host_and_port(next(of_same_machine, at_same_position), port)


def settings_text(
    cluster_id: str,
    node: NewNode,
    network: Network,
    members: Mapping[str, str],
    shared: Mapping[str, Any],
    others: Sequence[Config] = (),
) -> str:
    """Return the settings file of a node, which joins the cluster if it is not one of `members`.

    `shared` has the common settings of the `others`. They override the defaults, but nothing that identifies the node.
    """
    import tomlkit  # most commands do not need it

    certificate = str(ETC / certificate_name(node.name))
    key = str(ETC / key_name(node.name))
    settings: dict[str, Any] = {
        "node_id": node.name,
        "cluster_id": cluster_id,
        "join": node.name not in members,
        "data": shared.get("data", str(DATA)),
        "archive_seconds": shared.get("archive_seconds", "1d"),
        "api_listen": network.listen_address(node.hosts, network.api_port),
        "api_url": ",".join(network.api_urls(node)),
        "api_tls_cert": certificate,
        "api_tls_key": key,
        "tokens": True,
        "first_token_file": str(ETC / FIRST_TOKEN),
        "peer_listen": network.listen_address(node.hosts[:1], network.peer_port),
        "peer_address": network.peer_address(node),
        "peer_secret_file": str(ETC / SECRET),
        "peer_tls_cert": certificate,
        "peer_tls_key": key,
        "peer_tls_ca": str(ETC / CA),
    }
    for setting, port in (("api_listen", network.api_port), ("peer_listen", network.peer_port)):
        settings[setting] = _narrow_listen_address(setting, node, port, others) or settings[setting]
    settings |= {name: value for name, value in shared.items() if name not in {*settings, "members"}}
    header = "# `raftq node --help` lists all settings. Add them above the table of members.\n"
    return header + tomlkit.dumps(settings | {"members": dict(members)})


def adapt_unit(text: str, program: Sequence[str], data: Path) -> str:
    """Return the unit with the paths of one machine: the command that runs raftq, and the data folder."""
    text = text.replace("\r\n", "\n").replace(f"ExecStart={PROGRAM} ", f"ExecStart={' '.join(map(_quote, program))} ")
    return text.replace(f"RequiresMountsFor={DATA}\n", f"RequiresMountsFor={_quote(str(data))}\n")


def upgrade_unit(text: str) -> str:
    """Return the node's unit of an earlier release with today's directives. The operator's own edits stay."""
    if _WAIT_VARIABLE in text:
        return text
    # With on-failure, systemd takes death by SIGHUP for a clean exit.
    text = re.sub(r"(?m)^Restart=on-failure\b", "Restart=always", text)
    return re.sub(r"(?m)^\[Service\]\s*?\n", f"[Service]\nEnvironment={_WAIT_VARIABLE}=true\n", text, count=1)


def _quote(word: str) -> str:
    """Quote a word for a unit, where % begins a specifier."""
    return word if re.fullmatch(r"[\w./-]+", word) else json.dumps(word.replace("%", "%%"), ensure_ascii=False)


def host_and_port(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
