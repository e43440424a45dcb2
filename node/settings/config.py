"""Defines the settings of a node. `Config` is the only place that defines a setting's name, type, default and help.

The TOML key, the variable RAFTQ_<NAME>, the flag --<name> and the table in configuration.md are derived from it
(`node.config_sources`). This module does no I/O.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Any, Literal

from msgspec import Meta, Struct

from raftq.common import text_files, units
from raftq.common.urls import node_urls
from raftq.node.settings import addresses

#: Highest allowed value of the setting `batch_bytes_max`, the maximum request size. A request is replicated in one
#: piece, so it must be well below the maximum size of a frame between peers (`replication.network.wire`).
BATCH_BYTES_LIMIT = 32 << 20
#: Lower limit of the size settings for request lines and headers. Below it, no client could send a request.
HEAD_BYTES_MIN = 512


class ByteCount(int):
    """A number of bytes."""


def about(text: str) -> Meta:
    """Return the annotation that attaches a help text to a setting."""
    return Meta(description=text)


def _parsed_by(parser: Callable[[Any], Any]) -> dict[str, Any]:
    """Return a `Meta.extra` that attaches a parser to a setting's type.

    The parser converts the raw value, or raises ValueError.
    """
    return {"read": parser}


def _milliseconds(value: Any) -> int:
    return round(1000 * units.seconds(value, "ms"))


def _count(value: Any) -> Any:
    """Parse an integer from text. A value from a TOML file may already be a number, and is returned unchanged."""
    return units.integer(value) if isinstance(value, str) else value


def _size(value: Any) -> ByteCount:
    return ByteCount(units.size(value))


def _folder(text: Any) -> Path:
    if not isinstance(text, str) or not text:
        raise ValueError
    return text_files.expand_path(text)


def _file(text: Any) -> str:
    return str(_folder(text)) if text != "" else ""


def _urls(text: Any) -> str:
    return ",".join(node_urls(str(text), exact=True)) if str(text).strip() else ""


def _normalize_word(text: Any) -> str:
    """Convert a setting's value to lower case, and accept `warn` as an alias of `warning`."""
    word = str(text).lower()
    return "warning" if word == "warn" else word


Name = Annotated[str, Meta(pattern=r"^[A-Za-z0-9._-]{1,128}$", title="name (letters, digits, . _ -)")]
Address = Annotated[str, Meta(pattern=addresses.PATTERN, title="host:port", extra=_parsed_by(addresses.validate))]
Members = Annotated[dict[Name, Address], Meta(title="n1=host:port,...", extra=_parsed_by(addresses.parse_members))]
Folder = Annotated[Path, Meta(title="folder", extra=_parsed_by(_folder))]
Size = Annotated[ByteCount, Meta(title="bytes, or a size such as 16MiB", extra=_parsed_by(_size))]
Milliseconds = Annotated[
    int,
    Meta(
        ge=5, le=600_000, title="milliseconds (5 to 600000), or a duration such as 2s", extra=_parsed_by(_milliseconds)
    ),
]
Seconds = Annotated[
    float, Meta(ge=0, le=3600, title="seconds (0 to 3600), or a duration such as 5m", extra=_parsed_by(units.seconds))
]
Duration = Annotated[
    float,
    Meta(ge=0.01, le=3600, title="seconds (0.01 to 3600), or a duration such as 5m", extra=_parsed_by(units.seconds)),
]
LongSeconds = Annotated[
    float,
    Meta(
        ge=0, le=366 * 86_400, title="seconds, or a duration such as 12h (up to 366d)", extra=_parsed_by(units.seconds)
    ),
]
Count = Annotated[int, Meta(ge=1, le=1_000_000, title="a number, 1 to 1000000", extra=_parsed_by(_count))]
CountOrNone = Annotated[int, Meta(ge=0, le=1_000_000, title="a number, 0 to 1000000", extra=_parsed_by(_count))]
OptionalAddress = Annotated[
    str,
    Meta(
        pattern=f"{addresses.PATTERN}|^$",
        title="host:port",
        extra=_parsed_by(lambda text: text and addresses.validate(text)),
    ),
]
OptionalUrls = Annotated[
    str,
    Meta(
        pattern=r"^https?://[^\s/,]+(,https?://[^\s/,]+)*$|^$",
        title="URL, such as http://host:7701",
        extra=_parsed_by(_urls),
    ),
]
OptionalFile = Annotated[str, Meta(pattern=r"^[^\x00]*$", title="file", extra=_parsed_by(_file))]
Switch = Annotated[bool, Meta(title="true or false", extra=_parsed_by(units.switch))]
Word = Meta(extra=_parsed_by(_normalize_word))


class Config(Struct, frozen=True, kw_only=True):
    node_id: Annotated[Name, about("Name of this node, unique in its cluster.")]
    cluster_id: Annotated[
        Name, about("Name of the cluster. A node refuses peers and data folders that belong to another cluster.")
    ]
    data: Annotated[Folder, about("Data folder of this node, on a local disk. No other node may use it.")]
    members: Annotated[
        Members,
        about(
            "Initial members of the cluster, with their peer addresses. Use the same list on all initial members. On "
            "a node that joins later, list some of the current members. If the list is empty, this node forms a "
            "cluster by itself. The node also tries these addresses if it cannot reach a member at the address that "
            "the cluster has stored. In TOML, write the list as a table named `[members]`."
        ),
    ] = {}
    join: Annotated[
        Switch,
        about(
            "Never create a new cluster, but join the existing cluster of the nodes in `members`. A new node starts "
            "with an empty data folder, and waits until you run `raftq cluster add`."
        ),
    ] = False
    bootstrap_needs_all: Annotated[
        Switch,
        about(
            "With an empty data folder, help to create a new cluster only when all `members` have answered that "
            "they are empty too. Otherwise a majority is enough after 5 seconds."
        ),
    ] = False
    bootstrap_record_file: Annotated[
        OptionalFile,
        about(
            "File outside the data folder in which the node records its cluster, once that cluster exists. With an "
            "empty data folder, the node then waits as with `join`, and never creates a second cluster with the same "
            "id. If empty, the node uses the file `bootstrap-record` next to its settings file, if there is one. "
            "`raftq setup` installs that file."
        ),
    ] = ""
    reseed_damaged: Annotated[
        Literal["auto", "off"],
        Word,
        about(
            "What the node does if its data is damaged. With `auto`, it replaces its data with a copy from the other "
            "nodes, once the leader has checked that they are healthy. With `off`, it exits with code 13. `auto` also "
            "lets it replace outdated data beside which a copy does not fit."
        ),
    ] = "auto"
    reseed_empty: Annotated[
        Switch,
        about(
            "Automatically copy the data from the other nodes if this member has lost it. The copy begins a minute "
            "after the member has started with an empty data folder. This needs `join = true`. Afterwards, the old "
            "folder can never be used again, so enable this only if the node cannot start while its disk is not "
            "mounted."
        ),
    ] = False
    api_listen: Annotated[
        Address,
        about(
            "Address on which the HTTP API listens. Port 0 picks a free port, which is shown in the log line `started`."
        ),
    ] = "127.0.0.1:7701"
    api_url: Annotated[
        OptionalUrls,
        about(
            "URL at which clients reach this node. Other nodes use it in redirects. If empty, it is built from "
            "`api_listen`, with `https://` if the API has a certificate. If clients come from several networks, give "
            "one URL per network, separated by commas. Use the same order on all nodes: a client that calls the "
            "second URL of one node is redirected to the second URL of another node."
        ),
    ] = ""
    peer_listen: Annotated[
        Address,
        about(
            "Address on which the node listens for other nodes. Port 0 picks a free port, and is allowed only in a "
            "cluster of one node."
        ),
    ] = "127.0.0.1:8701"
    wait_for_address: Annotated[
        Switch,
        about(
            "If the machine does not have the address of `api_listen` or `peer_listen` yet, wait for it instead of "
            "exiting. The systemd unit of `raftq setup` sets this."
        ),
    ] = False
    peer_address: Annotated[
        OptionalAddress,
        about(
            "Address at which other nodes reach this node. If empty, the node uses its own entry in `members`. If it "
            "has no entry there, it uses `peer_listen`."
        ),
    ] = ""
    peer_secret_file: Annotated[
        OptionalFile,
        about(
            "File with the secret that all nodes of the cluster share. Create it with `raftq secret new`. Anyone who "
            "has the secret can act as a node. The node reloads the file every 2 seconds, so you can rotate the "
            "secret without a restart."
        ),
    ] = ""
    peer_tls_cert: Annotated[
        OptionalFile,
        about(
            "Certificate that this node presents to other nodes, in PEM format. It enables mutual TLS between nodes."
        ),
    ] = ""
    peer_tls_key: Annotated[OptionalFile, about("Private key of `peer_tls_cert`.")] = ""
    peer_tls_ca: Annotated[
        OptionalFile,
        about("Certificate of the CA that signs the nodes' peer certificates. Do not use this CA for anything else."),
    ] = ""
    api_tls_cert: Annotated[
        OptionalFile,
        about("Certificate of the HTTP API with its chain, in PEM format. The API then serves only HTTPS."),
    ] = ""
    api_tls_key: Annotated[OptionalFile, about("Private key of `api_tls_cert`.")] = ""
    api_tls_ca: Annotated[
        OptionalFile,
        about("Has no effect. It is accepted so that existing configurations keep working."),
    ] = ""
    tokens: Annotated[Switch, about("Require a token for every request. Manage tokens with `raftq tokens`.")] = False
    first_token_file: Annotated[
        OptionalFile,
        about(
            "File from which the cluster creates its first admin token. `raftq tokens first` writes this file, which "
            "contains only the id and the hash of the token. If you lose your admin token, run `raftq tokens first "
            "--replace` with this file on any node. The node reloads the file every 2 seconds."
        ),
    ] = ""
    insecure: Annotated[
        Switch,
        about(
            "Allow the node to listen on a network without authenticating its clients or the other nodes. Anyone who "
            "can reach such a node can use it."
        ),
    ] = False
    election_ms_min: Annotated[
        Milliseconds,
        about(
            "Lower bound of the election timeout. A follower starts an election if it hears nothing from the leader "
            "for a random time between this value and `election_ms_max`."
        ),
    ] = 300
    election_ms_max: Annotated[
        Milliseconds,
        about("Upper bound of the election timeout. On a slow network, increase it together with `election_ms_min`."),
    ] = 600
    heartbeat_ms: Annotated[Milliseconds, about("Maximum time between two heartbeats from the leader.")] = 40
    disk_reserve_bytes: Annotated[
        Size,
        about(
            "Disk space to keep free. If a voter has less space than this for new messages, the "
            "cluster refuses enqueues with status 507. Leases and acks keep working. A learner with less "
            "does not become a voter."
        ),
    ] = ByteCount(256 << 20)
    archive_seconds: Annotated[
        LongSeconds,
        about(
            "How long the node keeps a copy of each finished, purged or deleted message in its archive. With 0, the "
            "node archives no new messages."
        ),
    ] = 0.0
    archive_bytes: Annotated[Size, about("Maximum disk space that the archive uses for finished messages.")] = (
        ByteCount(1 << 30)
    )
    archive_purge_bytes: Annotated[
        Size, about("Maximum disk space that the archive uses for purged and deleted queues.")
    ] = ByteCount(1 << 30)
    archive_log_bytes: Annotated[
        Size,
        about(
            "Maximum disk space that the archive uses for the logs and tracebacks of jobs. With 0, the node keeps none."
        ),
    ] = ByteCount(256 << 20)
    compress_bodies: Annotated[
        Switch,
        about(
            "Compress the bodies of 1KiB or more that this node receives, if that saves a quarter. Every node reads "
            "compressed bodies, whatever its setting."
        ),
    ] = True
    body_bytes_max: Annotated[Size, about("Maximum size of a message body.")] = ByteCount(1 << 20)
    batch_messages_max: Annotated[
        int,
        Meta(ge=1, le=1000, title="messages, 1 to 1000", extra=_parsed_by(_count)),
        about("Maximum number of messages in one bulk request."),
    ] = 1000
    batch_bytes_max: Annotated[Size, about("Maximum size of any request. You can raise it to at most 32MiB.")] = (
        ByteCount(8 << 20)
    )
    wait_seconds_max: Annotated[
        Seconds, about("Maximum time that a lease request (a long poll) may wait for a message.")
    ] = 60.0
    connections_max: Annotated[
        Count,
        about(
            "Maximum number of client connections. The node lowers this limit if the system allows too few open "
            "files. It accepts a few additional connections for health checks."
        ),
    ] = 20_000
    connections_per_client_max: Annotated[
        CountOrNone,
        about(
            "Maximum number of connections from one IP address, or from one /64 network with IPv6. 0 means no "
            "limit. Use 0 if clients connect through a proxy."
        ),
    ] = 0
    requests_max: Annotated[
        Count,
        about(
            "Maximum number of requests in flight. A large request counts as several. With a higher value, an "
            "overloaded node refuses fewer requests, but all clients wait longer."
        ),
    ] = 320
    held_bytes_max: Annotated[
        Size,
        about(
            "Maximum memory for large requests in progress, and for large responses that clients have not read yet. "
            "While this memory is full, the node refuses lease requests and reads with status 429."
        ),
    ] = ByteCount(256 << 20)
    streams_max: Annotated[Count, about("Maximum number of WebSocket connections.")] = 2_000
    waits_max: Annotated[
        Count,
        about(
            "Maximum number of lease requests that wait for a message (long polls), including requests on WebSockets."
        ),
    ] = 10_000
    forwards_max: Annotated[
        Count,
        about(
            "Maximum number of requests that this node has forwarded to the leader, and that still wait for a response."
        ),
    ] = 4_000
    target_bytes_max: Annotated[Size, about("Maximum length of a request's path and query.")] = ByteCount(8 << 10)
    field_bytes_max: Annotated[Size, about("Maximum length of a header's value.")] = ByteCount(16 << 10)
    fields_max: Annotated[Count, about("Maximum number of headers in a request.")] = 100
    head_bytes_max: Annotated[Size, about("Maximum size of a request's path, query and headers together.")] = ByteCount(
        32 << 10
    )
    head_seconds_max: Annotated[
        Duration,
        about(
            "Maximum time for receiving the request line and headers. For the first request on a connection, the "
            "time starts when the client connects."
        ),
    ] = 10.0
    body_seconds_max: Annotated[Duration, about("Maximum time for receiving the body of a request.")] = 60.0
    write_seconds_max: Annotated[
        Duration,
        about("Close a connection if the client stops reading a response for this long. This works only on Linux."),
    ] = 60.0
    idle_seconds_max: Annotated[Duration, about("Close a connection that has been idle for this long.")] = 300.0
    verify_interval_seconds: Annotated[
        float,
        Meta(
            ge=0,
            le=366 * 86_400,
            title="seconds, or a duration such as 12h (up to 366d)",
            extra=_parsed_by(units.seconds),
        ),
        about(
            "Time between automatic checks that the data of all nodes is intact and equal. The cluster uses the value "
            "that is set on the current leader. 0 turns off all automatic verifications."
        ),
    ] = 86_400.0
    stop_seconds_max: Annotated[
        Seconds,
        about(
            "Maximum time for a graceful shutdown, in which the node completes requests in flight and transfers "
            "leadership."
        ),
    ] = 10.0
    log_level: Annotated[
        Literal["debug", "info", "warning", "error"], Word, about("Lowest level to log. The log goes to stderr.")
    ] = "info"
    log_format: Annotated[
        Literal["auto", "json", "logfmt", "human"],
        Word,
        about("Format of the log. `auto` means `human` on a terminal, and `json` otherwise."),
    ] = "auto"

    @property
    def public_url(self) -> str:
        return self.api_url or f"{'https' if self.api_tls_cert else 'http'}://{self.api_listen}"

    @property
    def public_peer_address(self) -> str:
        return self.peer_address or self.members.get(self.node_id) or self.peer_listen

    @property
    def first_members(self) -> dict[str, str]:
        """The initial members of the cluster. With `join`, these are the existing members to contact."""
        return self.members or {self.node_id: self.public_peer_address}


def find_conflict(config: Config) -> str | None:
    """Return an error message with a fix if settings contradict each other, otherwise None."""
    return _address_conflict(config) or _tls_file_conflict(config) or _limit_conflict(config)


def _address_conflict(config: Config) -> str | None:
    own = config.node_id
    url = config.public_url
    peer = config.public_peer_address
    if config.join and not set(config.members) - {own}:
        return "to join, members must name at least one node of the cluster: add node=host:port"
    if config.members and own not in config.members and not config.join:
        same = next((f", but {item}" for item in config.members if item.lower() == own.lower()), "")
        return (
            f"members does not have this node, {own}{same}: add {own}=host:port, or set join to be added to a cluster "
            "that runs"
        )
    if config.members.get(own, peer) != peer:
        return f"peer_address is {peer}, but members has {own} at {config.members[own]}: make them equal"
    if any(addresses.is_wildcard(address) for address in (peer, *config.first_members.values())):
        return "other nodes cannot dial 0.0.0.0 or [::]: name the host in members, or peer_address"
    # A peer port of 0 is allowed only in a single-node cluster. Such a node never redirects clients to `api_url`, so
    # that URL need not be one that clients can dial.
    stays_alone = addresses.split(peer)[1] == 0
    if not stays_alone and any(addresses.is_wildcard(item.partition("://")[2]) for item in url.split(",")):
        return f"clients cannot dial {url}: set api_url to the URL that they use"
    is_alone = not config.join and len(config.first_members) == 1
    if not is_alone and any(addresses.split(address)[1] == 0 for address in (peer, *config.first_members.values())):
        return "other nodes cannot dial port 0: name a port in peer_listen, and in members"
    return None


def _tls_file_conflict(config: Config) -> str | None:
    peer = {name: getattr(config, name) for name in ("peer_tls_cert", "peer_tls_key", "peer_tls_ca")}
    if any(peer.values()) and not all(peer.values()):
        present, missing = ([name for name, file in peer.items() if bool(file) is is_set] for is_set in (True, False))
        return f"{present[0]} is set, but not {' and '.join(missing)}: TLS between nodes takes certificate, key and CA"
    if bool(config.api_tls_cert) != bool(config.api_tls_key):
        names = ["api_tls_cert", "api_tls_key"]
        present_name, missing_name = names if config.api_tls_cert else reversed(names)
        return f"{present_name} is set, but not {missing_name}: HTTPS takes both"
    if config.api_tls_cert and "http://" in config.api_url:
        return f"api_url is {config.api_url}, but with api_tls_cert only HTTPS is served: make it https://"
    return None


def _limit_conflict(config: Config) -> str | None:
    if config.election_ms_max <= config.election_ms_min:
        return f"election_ms_max, {config.election_ms_max}, must be above election_ms_min, {config.election_ms_min}"
    if config.election_ms_min < 3 * config.heartbeat_ms:
        return (
            f"election_ms_min, {config.election_ms_min}, must be 3 times heartbeat_ms, {config.heartbeat_ms}, or more"
        )
    if config.batch_bytes_max < config.body_bytes_max:
        return f"batch_bytes_max, {config.batch_bytes_max}, must be body_bytes_max, {config.body_bytes_max}, or more"
    for name in ("target_bytes_max", "field_bytes_max", "head_bytes_max"):
        if getattr(config, name) < HEAD_BYTES_MIN:
            return f"{name}, {getattr(config, name)}, must be {HEAD_BYTES_MIN} or more: clients send as much"
    if config.batch_bytes_max > BATCH_BYTES_LIMIT:
        return f"batch_bytes_max, {config.batch_bytes_max}, must be {BATCH_BYTES_LIMIT}, 32MiB, or less"
    return None
