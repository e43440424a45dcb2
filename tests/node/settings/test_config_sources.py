"""The sources of settings, and the messages for wrong ones."""

from pathlib import Path

import pytest

from raftq.cli.cluster.node import node
from raftq.node import identity, main
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.settings.config import ByteCount
from raftq.node.settings.config_sources import FIELDS, flag, load, variable
from raftq.node.settings.config_table import rows
from raftq.storage.environment import Environment

NEEDED = {"node_id": "n1", "cluster_id": "c1", "data": "/data"}
THREE = "n1=a:1,n2=b:2,n3=c:3"


def written(folder: Path, text: str) -> Path:
    file = folder / "raftq.toml"
    file.write_text(text)
    return file


def refusal(flags: dict[str, str], environ: dict[str, str] | None = None, file: Path | None = None) -> str:
    with pytest.raises(Fatal) as caught:
        load(flags, environ or {}, file)
    assert caught.value.code is Exit.CONFIG
    assert "\n" not in str(caught.value)
    return str(caught.value)


def test_flags_override_variables_and_variables_override_the_file(tmp_path: Path) -> None:
    file = written(tmp_path, 'heartbeat_ms = 10\nelection_ms_min = 210\nelection_ms_max = 700\nlog_level = "error"')
    environ = {"RAFTQ_HEARTBEAT_MS": "20", "RAFTQ_ELECTION_MS_MIN": "220"}
    config = load(NEEDED | {"heartbeat_ms": "30"}, environ, file)
    assert (config.heartbeat_ms, config.election_ms_min, config.election_ms_max) == (30, 220, 700)
    assert (config.log_level, config.log_format) == ("error", "auto")


def test_the_file_may_be_named_by_a_variable(tmp_path: Path) -> None:
    file = written(tmp_path, "heartbeat_ms = 10")
    assert load(NEEDED, {"RAFTQ_CONFIG": str(file)}).heartbeat_ms == 10


def test_members_are_text_or_a_table(tmp_path: Path) -> None:
    file = written(tmp_path, '[members]\nn1 = "a:1"\nn2 = "b:2"\nn3 = "c:3"')
    given = {"n1": "a:1", "n2": "b:2", "n3": "c:3"}
    assert load(NEEDED, {}, file).first_members == given
    assert load(NEEDED | {"members": THREE}, {}).first_members == given
    assert load(NEEDED | {"members": THREE}, {}).public_peer_address == "a:1"


def test_a_switch_is_true_or_false_wherever_it_stands(tmp_path: Path) -> None:
    given = NEEDED | {"members": "n2=b:2"}
    assert load(given | {"join": "true"}, {}).join
    assert load(given, {"RAFTQ_JOIN": "1"}).join
    file = written(tmp_path, "join = true")
    assert load(given, {}, file).join
    assert not load(NEEDED, {"RAFTQ_JOIN": "false"}, file).join


@pytest.mark.parametrize("text", ["n1=a:1, n2=b:2", "n1=a:1 n2=b:2\n", "n1=a:1;n2=b:2", "n1 = a:1,\nn2 = b:2,"])
def test_members_are_separated_as_people_write_lists(text: str) -> None:
    assert load(NEEDED | {"members": text}, {}).members == {"n1": "a:1", "n2": "b:2"}


def test_the_flag_for_members_may_be_repeated() -> None:
    """With the last one alone, n2 would start a cluster of its own."""
    arguments = ["--node-id=n2", "--members=n1=a:1", "--members=n2=b:2"]
    context = node.make_context("node", arguments)
    assert context.params["members"] == "n1=a:1,n2=b:2"
    assert node.make_context("node", arguments[:1]).params["members"] is None


def test_a_node_without_members_is_its_own_cluster() -> None:
    config = load(NEEDED | {"peer_address": "host:9"}, {})
    assert config.first_members == {"n1": "host:9"}
    assert config.public_url == "http://127.0.0.1:7701"


@pytest.mark.parametrize(
    ("text", "count"),
    [
        ("0", 0),
        ("1024", 1024),
        ("3B", 3),
        ("2KiB", 2048),
        ("256MiB", 256 << 20),
        ("1 GiB", 1 << 30),
        ("1MB", 10**6),
        ("1M", 1 << 20),
    ],
)
def test_bytes_have_units(text: str, count: int) -> None:
    config = load(NEEDED | {"disk_reserve_bytes": text}, {})
    assert config.disk_reserve_bytes == count
    assert isinstance(config.disk_reserve_bytes, ByteCount)


@pytest.mark.parametrize(
    ("name", "text", "value"),
    [
        ("heartbeat_ms", "0.05s", 50),
        ("idle_seconds_max", "5m", 300),
        ("stop_seconds_max", "500ms", 0.5),
        ("stop_seconds_max", "2.500", 2.5),
        ("tokens", "Yes", True),
        ("tokens", "off", False),
        ("log_level", "WARNING", "warning"),
        ("log_level", "warn", "warning"),
        ("log_format", "JSON", "json"),
        ("api_url", "https://n1:7701/, http://n1.example/", "https://n1:7701,http://n1.example"),
    ],
)
def test_a_value_is_read_as_people_write_it_wherever_it_stands(
    tmp_path: Path, name: str, text: str, value: object
) -> None:
    assert getattr(load(NEEDED | {name: text}, {}), name) == value
    assert getattr(load(NEEDED, {variable(name): text}), name) == value
    assert getattr(load(NEEDED, {}, written(tmp_path, f'{name} = "{text}"')), name) == value


@pytest.mark.parametrize("name", ["connections_max", "disk_reserve_bytes"])
def test_a_number_that_people_read_in_two_ways_is_refused_wherever_it_stands(tmp_path: Path, name: str) -> None:
    why = "'20.000' is ambiguous: write 20000 or 20"
    assert refusal(NEEDED | {name: "20.000"}) == f"{flag(name)}: {why}"
    assert refusal(NEEDED, {variable(name): "20.000"}) == f"{variable(name)}: {why}"
    for value in ("20.000", '"20.000"'):
        assert refusal(NEEDED, {}, written(tmp_path, f"{name} = {value}")).endswith(why)


def test_a_path_may_begin_with_the_home_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    written(tmp_path, 'data = "~/queue"\napi_tls_ca = "~/ca.crt"')
    config = load({"node_id": "n1", "cluster_id": "c1"}, {"RAFTQ_CONFIG": "~/raftq.toml"})
    assert (config.data, config.api_tls_ca) == (tmp_path / "queue", str(tmp_path / "ca.crt"))


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_file_saved_by_windows_is_read(tmp_path: Path, encoding: str) -> None:
    file = tmp_path / "raftq.toml"
    file.write_bytes('node_id = "n1"\r\n\r\n[members]\r\nn1 = "a:1"\r\n'.encode(encoding))
    assert load(NEEDED, {}, file).members == {"n1": "a:1"}


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (
            'api_listen = "0.0.0.0:7701"',
            "api_listen stands below [members], where each line is a node: move api_listen",
        ),
        ('peer-adress = "n1:8701"', "move peer_address above [members]"),
        ('log_level = "debug"', "move log_level above [members]"),
        ("heartbeat_ms = 100", "move heartbeat_ms above [members]"),
        ("tokens = true", "move tokens above [members]"),
        ('data = "/var/lib/raftq"', "move data above [members]"),
        ('n2 = "10.0.0.2"', "expected host:port: add the port, as 10.0.0.2:8701 (of n2)"),
        ('n2 = "http://10.0.0.2:8701"', "without a scheme such as http:// (of n2)"),
        ('n2 = "fd00::2:8701"', "expected an IPv6 address in brackets"),
        ('n2 = "b:70000"', "a port is at most 65535"),
        ('n1 = "b:1"', """line 3, 'n1 = "b:1"', repeats a line above: delete one of them"""),
    ],
)
def test_a_setting_below_members_is_refused(tmp_path: Path, text: str, words: str) -> None:
    assert words in refusal(NEEDED, {}, written(tmp_path, f'[members]\nn1 = "a:1"\n{text}'))


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ('n2 = "a:1"', "members has n1 and n2 at a:1: give each node another address"),
        ('N1 = "b:1"', "members has n1 and N1, which differ only in case"),
    ],
)
def test_a_cluster_does_not_begin_with_one_node_as_two_members(tmp_path: Path, text: str, words: str) -> None:
    """A node that has data starts all the same, because its log says who is a member."""
    config = load(NEEDED, {}, written(tmp_path, f'[members]\nn1 = "a:1"\n{text}'))
    environment = Environment(tmp_path / "data")
    with pytest.raises(Fatal, match=words):
        main._check_first_members(config, environment)
    identity.record_start(environment, config.cluster_id, config.node_id)
    main._check_first_members(config, environment)
    environment.close()


def test_a_node_may_have_the_name_of_a_setting(tmp_path: Path) -> None:
    file = written(tmp_path, '[members]\nn1 = "a:1"\ndata = "b:1"')
    assert load(NEEDED, {}, file).members == {"n1": "a:1", "data": "b:1"}


def test_a_node_that_joins_may_know_the_one_that_it_replaces_by_the_same_address() -> None:
    assert load(NEEDED | {"members": "n0=a:1,n1=a:1,n2=b:1", "join": "true"}, {}).join


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("node_id", "a b"),
        ("node_id", ""),
        ("data", ""),
        ("members", "n1"),
        ("members", "n1=a:1,n1=b:2"),
        ("members", "n1=a"),
        ("members", "n1=a:1=b:2"),
        ("api_listen", "7701"),
        ("api_url", "10.0.0.1:7701"),
        ("api_url", "http://10.0.0.1/queue"),
        ("heartbeat_ms", "4"),
        ("heartbeat_ms", "-1"),
        ("disk_reserve_bytes", "1X"),
        ("connections_max", "many"),
        ("disk_reserve_bytes", "-1"),
        ("wait_seconds_max", "nan"),
        ("wait_seconds_max", "3601"),
        ("log_level", "loud"),
        ("join", "perhaps"),
        ("tokens", "maybe"),
        ("api_tls_cert", "a\0b"),
    ],
)
def test_a_wrong_value_is_refused_with_the_place_and_the_value(name: str, value: str) -> None:
    needed = {key: given for key, given in NEEDED.items() if key != name}
    assert refusal(needed | {name: value}).startswith(f"{flag(name)} is {value!r}: expected ")
    if value:
        assert refusal(needed, {variable(name): value}).startswith(f"{variable(name)} is {value!r}: expected ")


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("heartbeet_ms = 4", "did you mean heartbeat_ms"),
        ("colour = 1", "no setting 'colour'"),
        ('NODE-ID = "n1"', "did you mean node_id?"),
        ("[node]\nheartbeat_ms = 40", "there is no table [node]: put its settings at the top of the file"),
        ("heartbeat_ms = 4\nheartbeat_ms = 5", "line 2, 'heartbeat_ms = 5', repeats a line above"),
        ("log_level = debug", 'put text into quotes, as log_level = "debug"'),
        ("log_level = “debug”", 'put text into quotes, as log_level = "debug"'),
        ("heartbeat_ms: 4", "line 1 is 'heartbeat_ms: 4'"),
        ('heartbeat_ms = "40 years"', "expected milliseconds"),
        ("heartbeat_ms = true", "expected milliseconds"),
        ("heartbeat_ms = ", "is not TOML"),
        ('api_url = "http://n1\\\n', "line 1 is 'api_url = \"http://n1"),
        ("disk_reserve_bytes = true", "expected bytes"),
        ("node_id = 1", "expected name"),
        ("data = 1", "expected folder"),
        ("members = 3", "expected n1=host:port,n2=host:port"),
        ("members = ['n1']", "expected n1=host:port,n2=host:port"),
        ("join = 2", "expected true or false"),
    ],
)
def test_a_wrong_file_is_refused(tmp_path: Path, text: str, words: str) -> None:
    line = refusal(NEEDED, {}, written(tmp_path, text))
    assert words in line
    assert "raftq.toml" in line


def test_a_file_that_cannot_be_read_is_refused(tmp_path: Path) -> None:
    assert "No such file" in refusal(NEEDED, {}, tmp_path / "none.toml")
    binary = tmp_path / "binary.toml"
    binary.write_bytes(b"\x00\xff")
    assert "is not TOML" in refusal(NEEDED, {}, binary)


@pytest.mark.parametrize("name", NEEDED)
def test_a_missing_required_setting_is_named(name: str) -> None:
    line = refusal({key: value for key, value in NEEDED.items() if key != name})
    assert flag(name) in line
    assert variable(name) in line


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("given", "words"),
    [
        ({"members": "n2=a:1"}, "add n1=host:port"),
        ({"members": "N1=a:1"}, "does not have this node, n1, but N1"),
        ({"join": "true"}, "members must name at least one node"),
        ({"join": "true", "members": "n1=a:1"}, "members must name at least one node"),
        ({"members": THREE, "peer_address": "z:1"}, "make them equal"),
        ({"members": "n1=0.0.0.0:1,n2=b:2"}, "cannot dial"),
        ({"peer_listen": "[::]:8701"}, "cannot dial"),
        ({"api_listen": "0.0.0.0:7701"}, "set api_url"),
        ({"api_listen": "127.0.0.1:70000"}, "65535"),
        ({"api_listen": ":7701"}, "add the host, as 127.0.0.1:7701"),
        ({"api_listen": "a..b:7701"}, "expected host:port"),
        ({"peer_listen": "127.0.0.1:0", "join": "true", "members": "n2=a:1"}, "cannot dial port 0"),
        ({"members": "n1=a:1,n2=b:0"}, "cannot dial port 0"),
        ({"election_ms_min": "600"}, "election_ms_max"),
        ({"election_ms_min": "100"}, "3 times"),
        ({"batch_bytes_max": "1000"}, "body_bytes_max"),
        ({"batch_bytes_max": "1GiB"}, "32MiB"),
        ({"peer_tls_cert": "a"}, "peer_tls_cert is set, but not peer_tls_key and peer_tls_ca"),
        ({"peer_tls_ca": "a", "peer_tls_key": "b"}, "peer_tls_key is set, but not peer_tls_cert"),
        ({"api_tls_cert": "a"}, "api_tls_cert is set, but not api_tls_key"),
        ({"api_tls_key": "a"}, "api_tls_key is set, but not api_tls_cert"),
        ({"api_tls_cert": "a", "api_tls_key": "b", "api_url": "http://n1:7701"}, "only HTTPS is served"),
        ({"head_bytes_max": "100"}, "must be 512 or more"),
    ],
)
def test_settings_that_contradict_each_other_are_refused(given: dict[str, str], words: str) -> None:
    assert words in refusal(NEEDED | given)


def test_a_node_that_stays_alone_can_listen_everywhere_without_a_url() -> None:
    given = {"api_listen": "0.0.0.0:7701", "peer_listen": "127.0.0.1:0"}
    assert load(NEEDED | given, {}).public_url == "http://0.0.0.0:7701"


def test_listening_everywhere_is_fine_with_public_addresses() -> None:
    given = {"api_listen": "0.0.0.0:7701", "peer_listen": "[::]:8701", "api_url": "http://n1:7701", "members": THREE}
    config = load(NEEDED | given, {})
    assert (config.public_url, config.public_peer_address) == ("http://n1:7701", "a:1")


def test_with_a_certificate_clients_reach_the_node_at_https() -> None:
    config = load(NEEDED | {"api_tls_cert": "a", "api_tls_key": "b"}, {})
    assert config.public_url == "https://127.0.0.1:7701"
    proxied = load(NEEDED | {"api_url": "https://queue.example"}, {})
    assert proxied.public_url == "https://queue.example"


def test_a_misspelt_variable_is_refused_with_the_one_that_is_meant() -> None:
    assert refusal(NEEDED, {"RAFTQ_HEARTBEET_MS": "1"}).endswith("did you mean RAFTQ_HEARTBEAT_MS?")
    assert refusal(NEEDED, {"RAFTQ_MEMBER": THREE}).endswith("did you mean RAFTQ_MEMBERS?")


def test_variables_of_other_programs_are_left_alone() -> None:
    ours = {"RAFTQ_URL": "http://n1", "RAFTQ_TOKEN": "rq_", "RAFTQ_CA": "ca.crt", "RAFTQ_NAMESPACE": "eu", "HOME": "/"}
    kubernetes = {
        "RAFTQ_PORT": "tcp://10.0.0.1:7701",
        "RAFTQ_SERVICE_HOST": "10.0.0.1",
        "RAFTQ_SERVICE_PORT_HTTP": "7701",
        "RAFTQ_PORT_7701_TCP_ADDR": "10.0.0.1",
        "RAFTQ_PEER_LISTEN_PORT": "tcp://10.0.0.1:8701",
    }
    load(NEEDED, ours | kubernetes | {"RAFTQ_QUEUE": "jobs", "RAFTQ_CLUSTER": "prod"})


def test_a_variable_may_be_empty_or_come_from_a_file_with_quotes_and_line_ends_of_windows(tmp_path: Path) -> None:
    file = written(tmp_path, f'members = "{THREE}"')
    environ = {"RAFTQ_MEMBERS": "", "RAFTQ_API_URL": '"http://n1:7701"\r', "RAFTQ_LOG_LEVEL": "info\r"}
    config = load(NEEDED, environ, file)
    assert (len(config.members), config.api_url, config.log_level) == (3, "http://n1:7701", "info")


def test_an_empty_variable_overrides_the_file_if_the_setting_may_be_empty(tmp_path: Path) -> None:
    file = written(tmp_path, 'api_url = "http://n1:7701"\nlog_level = "debug"')
    config = load(NEEDED, {"RAFTQ_API_URL": "", "RAFTQ_LOG_LEVEL": ""}, file)
    assert (config.api_url, config.log_level) == ("", "debug")


def test_every_setting_is_described() -> None:
    assert [row.name for row in rows()] == list(FIELDS)
    for row in rows():
        assert row.kind, row.name
        assert row.help.endswith("."), row.name
