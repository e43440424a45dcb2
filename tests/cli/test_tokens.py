"""`raftq tokens`, `tls` and `secret`: the created files, and secrets that must not be printed."""

import re
import ssl
import sys
from pathlib import Path

import msgspec
import pytest

from raftq.api.http import token_format
from raftq.cli.main import run
from raftq.node.credentials import cluster_secrets, first_token, secret_file
from raftq.node.credentials.certificate_authority import CertificateAuthority
from raftq.node.credentials.certificates import Certificates, TlsFiles
from raftq.node.exit_codes import Exit, Fatal
from tests.cli.conftest import Raftq
from tests.cli.queue_copy_helpers import BACKUP
from tests.client.fake_nodes import Node, running
from tests.replication import certificates

TEXT = re.compile(r"rq_[0-9a-f]{12}_[A-Za-z0-9_-]{43}\n")


@pytest.fixture
def admin(node: Node, tmp_path: Path) -> str:
    """Let the node require tokens, and return one with all rights."""
    text, kept = first_token.generate()
    secret_file.write(tmp_path / "first", kept)
    node.replica.apply(first_token.read(tmp_path / "first"))
    node.tokens_required = True
    return text


@pytest.mark.parametrize("scope", ["produce", "admin"])
@pytest.mark.parametrize("exists", [False, True])
async def test_a_restore_needs_admin_and_produce_before_it_changes_anything(
    raftq: Raftq, admin: str, scope: str, exists: bool
) -> None:
    raftq.environment["RAFTQ_TOKEN"] = admin
    if exists:
        await raftq("queues", "create", "copy")
    created = await raftq("tokens", "create", "narrow", "--grant", f"{scope}:*")
    raftq.environment["RAFTQ_TOKEN"] = created.out.strip()

    ended = await raftq("restore", BACKUP, "--queue", "jobs", "--as", "copy", "--add")

    assert (ended.code, "This token lacks" in ended.error) == (Exit.REFUSED, True), ended
    copy = raftq.node.replica.stale().queue("default/copy")
    assert (copy and copy.ready + copy.delayed) == (0 if exists else None)


@pytest.mark.sweep
async def test_a_token_is_made_used_listed_and_revoked(raftq: Raftq, admin: str, tmp_path: Path) -> None:
    raftq.environment["RAFTQ_TOKEN"] = admin
    grants = ("--grant", "produce:orders.*", "--grant", "consume:jobs")
    made = await raftq("tokens", "create", "app", *grants, "--expires", "2h")
    assert (made.code, bool(TEXT.fullmatch(made.out)), made.error) == (0, True, "")
    (tmp_path / "app").write_text(made.out, encoding="utf-8-sig")  # as Windows saves it
    assert (await raftq("enqueue", "orders.a", "hello", "--token-file", "app")).code == 0
    refused = await raftq("enqueue", "other", "hello", "--token-file", "app")
    assert (refused.code, "lacks produce on other" in refused.error) == (Exit.REFUSED, True)
    token_id, secret = made.out.strip().removeprefix("rq_").split("_", 1)
    [first, app] = sorted(
        (await raftq("tokens", "list", "--json")).json["tokens"], key=lambda one: one["name"] != "first"
    )
    assert (first["namespace"], app["id"], app["name"]) == ("*", token_id, "app")
    shown = await raftq("tokens", "show", token_id)
    assert "produce:orders.* consume:jobs" in shown.out
    assert secret not in shown.out
    revoked = await raftq("tokens", "revoke", token_id)
    assert revoked.out == f"revoked {token_id}\n"
    assert f"make a new backup, and restore an earlier one only with --revoke {token_id}" in revoked.error
    gone = await raftq("enqueue", "orders.a", "hello", "--token-file", "app")
    assert (gone.code, "set RAFTQ_TOKEN, or add --token-file FILE" in gone.error) == (Exit.REFUSED, True)
    assert secret not in gone.error


async def test_a_token_file_that_every_user_can_read_is_reported(raftq: Raftq, admin: str, tmp_path: Path) -> None:
    (tmp_path / "app").write_text(admin)
    (tmp_path / "app").chmod(0o644)
    ended = await raftq("stats", "--token-file", "app")
    assert (ended.code, ended.error.count("chmod 600 app")) == (0, 1)
    (tmp_path / "app").chmod(0o600)
    ended = await raftq("stats", "--token-file", "app")
    assert (ended.code, ended.error) == (0, "")


async def test_without_a_token_the_error_says_how_to_set_one(raftq: Raftq, admin: str) -> None:
    ended = await raftq("stats", "jobs")
    assert (ended.code, ended.error.count("\n")) == (Exit.REFUSED, 1)
    assert "set RAFTQ_TOKEN, or add --token-file FILE" in ended.error


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["create", "app", "--grant", "write:jobs"], "'write:jobs' is not a grant"),
        (["create", "app", "--grant", "produce"], "'produce' is not a grant"),
        (["create", "app"], "--grant"),
        (["create", "app", "--grant", "produce:a", "--expires", "soon"], "'soon' is not a duration"),
        (["list", "--token-file", "rq_secret"], "takes the name of a file. For the token itself, set RAFTQ_TOKEN"),
        (["list", "--token-file", "nothing-here"], "cannot read the token in nothing-here"),
        (["list", "--token-file", __file__], "this is not a raftq token"),
    ],
)
def test_errors_are_one_line(arguments: list[str], words: str) -> None:
    with pytest.raises(Fatal, match=re.escape(words)) as caught:
        run(["tokens", *arguments])
    assert caught.value.code is Exit.USAGE
    assert "\n" not in str(caught.value)


def test_a_token_in_place_of_its_id_is_not_printed() -> None:
    text = token_format.text(token_format.new())
    for command in ("show", "revoke"):
        with pytest.raises(Fatal, match="ID is the id of a token") as caught:
            run(["tokens", command, text])
        assert text not in str(caught.value)


def test_no_command_takes_a_token_as_a_flag(capsys: pytest.CaptureFixture[str]) -> None:
    for command in ("enqueue", "lease", "stats", "cluster", "backup", "tokens list", "tokens create", "write"):
        run([*command.split(), "--help"])
        said = capsys.readouterr().out
        assert re.findall(r"--[a-z-]*token[a-z-]*", said) == ["--token-file"], command
        assert "--ca " in said


def test_a_first_token_is_printed_once_and_its_file_has_no_secret(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "first-token.json"
    run(["tokens", "first", str(file)])
    made = token_format.parse(capsys.readouterr().out.strip())
    assert made is not None
    kept = first_token.read(file)
    assert (kept.id, kept.digest, kept.namespace, kept.first) == (made.id, token_format.digest(made.secret), "*", True)
    assert {grant.scope for grant in kept.grants} == {"produce", "consume", "admin"}
    assert made.secret not in file.read_text()
    with pytest.raises(Fatal, match="already exists"):
        run(["tokens", "first", str(file)])
    assert first_token.read(file) == kept


def test_a_first_token_replaces_only_another_first_token_and_keeps_the_mode_of_its_file(tmp_path: Path) -> None:
    file, secret = tmp_path / "first-token.json", tmp_path / "secret"
    run(["tokens", "first", str(file)])
    run(["secret", "new", str(secret)])
    file.chmod(0o640)
    token_before, secret_before = first_token.read(file), secret.read_bytes()
    run(["tokens", "first", "--replace", str(file)])
    assert first_token.read(file).id != token_before.id
    assert file.stat().st_mode & 0o777 == 0o640
    for wrong in (secret, tmp_path / "missing"):
        with pytest.raises(Fatal, match="nothing was replaced"):
            run(["tokens", "first", "--replace", str(wrong)])
    assert secret.read_bytes() == secret_before
    assert sorted(tmp_path.iterdir()) == [file, secret]


def test_a_replaced_token_file_does_not_pass_its_mode_to_a_link_that_takes_its_place(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Root runs the command, and the node's user may own the folder."""
    file, other, rename = tmp_path / "first-token.json", tmp_path / "other", Path.replace
    run(["tokens", "first", str(file)])
    file.chmod(0o664)
    other.touch(0o600)

    def rename_and_link(source: Path, target: Path) -> None:
        rename(source, target).unlink()
        target.symlink_to(other)

    monkeypatch.setattr(Path, "replace", rename_and_link)
    run(["tokens", "first", "--replace", str(file)])
    assert other.stat().st_mode & 0o777 == 0o600


def test_a_secret_is_random_and_readable_only_by_its_owner(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    found = set()
    for name in ("a", "b"):
        run(["secret", "new", str(tmp_path / name)])
        found.add(cluster_secrets.read(tmp_path / name).accepted[0])
        assert (tmp_path / name).stat().st_mode & 0o777 == 0o600
    said = capsys.readouterr().out
    assert len(found) == 2
    assert not any(secret.decode() in said for secret in found)
    with pytest.raises(Fatal, match="already exists"):
        run(["secret", "new", str(tmp_path / "a")])


def test_certificates_for_tests_are_made_and_added_to(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    run(["tls", "dev", str(tmp_path), "--node", "n1=10.0.0.1,n1.example", "--node", "n2=[::1]"])
    assert "The keys are not encrypted" in capsys.readouterr().out
    authority = CertificateAuthority(tmp_path)
    before = authority.certificate.read_bytes()
    run(["tls", "dev", str(tmp_path), "--node", "n3=host"])
    assert authority.certificate.read_bytes() == before
    for node in ("n1", "n2", "n3"):
        files = TlsFiles("peer", authority.certificate_path(node), authority.key_path(node), authority.certificate)
        assert Certificates(files, mutual=True).warnings() == []
    modes = {path.name: path.stat().st_mode & 0o777 for path in tmp_path.iterdir()}
    assert (modes.pop("ca.crt"), set(modes.values())) == (0o644, {0o600})


@pytest.mark.parametrize("name", ["ca", "CA"])
def test_a_node_never_replaces_the_ca(tmp_path: Path, name: str) -> None:
    run(["tls", "dev", str(tmp_path), "--node", "us=10.0.0.1"])
    before = {path.name: path.read_bytes() for path in tmp_path.iterdir()}
    with pytest.raises(Fatal, match="give the node another name") as caught:
        run(["tls", "dev", str(tmp_path), "--node", f"{name}=10.0.0.2"])
    assert caught.value.code is Exit.USAGE
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == before


@pytest.mark.parametrize("node", ["n1", "n1=", "=host", "n1=host:7701", "n1=a b", "n/1=host"])
def test_a_node_without_a_host_gets_no_certificate(tmp_path: Path, node: str) -> None:
    with pytest.raises(Fatal, match="--node"):
        run(["tls", "dev", str(tmp_path / "tls"), "--node", node])
    assert not (tmp_path / "tls").exists()


async def test_only_the_answer_to_a_creation_has_the_token(raftq: Raftq, admin: str) -> None:
    raftq.environment["RAFTQ_TOKEN"] = admin
    made = (await raftq("tokens", "create", "app", "--grant", "admin:*", "--namespace", "*", "--json")).json
    assert token_format.parse(made["token"]) is not None
    listed = await raftq("tokens", "list", "--json")
    assert msgspec.json.decode(listed.out)["tokens"][0].keys() == made.keys() - {"token"}


async def test_a_certificate_of_an_unknown_authority_needs_a_ca(tmp_path: Path) -> None:
    authority = CertificateAuthority(tmp_path / "tls")
    authority.issue("n1", [])
    served = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    served.load_cert_chain(authority.certificate_path("n1"), authority.key_path("n1"))
    async with running(served) as node:
        raftq = Raftq(node, tmp_path)
        refused = await raftq("stats")
        assert (refused.code, "add --ca FILE" in refused.error) == (Exit.UNAVAILABLE, True)
        assert (await raftq("stats", "--ca", str(authority.certificate))).code == 0


async def test_a_certificate_for_another_name_needs_no_ca_but_an_extension(tmp_path: Path) -> None:
    tls = certificates.Authority(tmp_path).tls("elsewhere")
    served = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    served.load_cert_chain(tls.certificate, tls.key)
    async with running(served) as node:
        refused = await Raftq(node, tmp_path)("stats", "--ca", str(tls.ca))
        assert (refused.code, "subjectAltName" in refused.error) == (Exit.UNAVAILABLE, True)
        assert "--ca" not in refused.error


async def test_a_command_without_a_token_option_does_not_suggest_one(
    raftq: Raftq, admin: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "path", sys.path.copy())
    program = "import raftq\nworker = raftq.Worker()\n@worker.handler('jobs')\ndef run(body: int) -> None: ...\n"
    (tmp_path / "tokenless.py").write_text(program)
    ended = await raftq("check", "tokenless:worker")
    del sys.modules["tokenless"]
    assert (ended.code, ended.error.endswith("(set RAFTQ_TOKEN)\n")) == (Exit.REFUSED, True)
