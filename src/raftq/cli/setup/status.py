"""Compares the certificates, the trusted CAs and the secret on each machine with the set-up folder.

Also shows the age of the last backups.
"""

from collections.abc import Sequence
from datetime import UTC, datetime

from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256

from raftq.api.diagnosis.cause_types import format_duration
from raftq.cli.common.output import echo
from raftq.cli.common.table_output import print_table
from raftq.cli.setup import backup_deployment, credentials
from raftq.cli.setup.agent import InstalledNode
from raftq.cli.setup.cluster_folder import CHANGE_CA, ClusterFolder
from raftq.cli.setup.credentials import parse_certificates
from raftq.cli.setup.deployment import Deployment
from raftq.cli.setup.live_cluster import LiveCluster
from raftq.cli.setup.node_folder import BACKUP_TOKEN, CA, SECRET
from raftq.node.exit_codes import Exit, Fatal


def show(folder: ClusterFolder, deployment: Deployment) -> None:
    """Print one row for each node, and the next step of a change of the CA. Raises Fatal(REFUSED) if a node differs,
    or if its certificate has expired.
    """
    cas = credentials.read_certificates(folder.path / CA)
    secrets = credentials.read_secrets(folder.path / SECRET)
    signing = folder.signing_ca()
    rows: list[tuple[str, ...]] = [
        ("node", "cluster", "expires", "signed by", "trusts", "secret"),
        ("(folder)", folder.cluster_id(), "-", _ids([signing] if signing else []), _ids(cas), secrets.stage),
    ]
    problems = []
    signers = set[x509.Certificate]()
    next_step = f"raftq setup deploy {folder.argument}"
    for name in folder.nodes:
        try:
            node = deployment.inspect(name)
        except Fatal as error:
            node = None
            problems.append(str(error))
        else:
            problems += [] if node else [f"{name} is not installed"]
        if node is None:
            rows.append((name, *"-----"))
            continue
        chain = parse_certificates(node.certificate)
        trusted = parse_certificates(node.ca)
        issuers = credentials.issuers(chain, list(dict.fromkeys([*cas, *trusted])))
        signers.update(issuers)
        expires = f"{min(item.not_valid_after_utc for item in chain):%Y-%m-%d}" if chain else "-"
        rows.append((name, node.cluster_id, expires, _ids(issuers), _ids(trusted), node.secret_stage or "-"))
        differs = {
            "cluster": node.cluster_id != folder.cluster_id(),
            "certificate": chain != credentials.read_certificates(folder.certificate_path(name)),
            "private key": not node.has_matching_key,
            "trusted CAs": set(trusted) != set(cas),
            "secret": (node.secret_stage, node.secret_fingerprints) != (secrets.stage, secrets.fingerprints),
        }
        if issuers and all(map(_has_expired, issuers)):
            problems.append(f"the CA of {name} has expired")
            next_step = CHANGE_CA
        elif any(map(_has_expired, chain)):
            problems.append(f"the certificate of {name} expired on {expires}")
            if not differs["certificate"]:
                renew = f"raftq setup renew {folder.argument}" if folder.can_sign else "get new ones from your CA"
                next_step = f"{renew}, then raftq setup deploy {folder.argument}"
        elif any(differs.values()):
            problems.append(f"{name} differs in {', '.join(part for part, found in differs.items() if found)}")
        elif problem := _process_problem(name, node, chain[0], deployment):
            problems.append(problem)
    print_table(rows, head=True)
    _show_backups(folder, deployment.cluster)
    if problems:
        raise Fatal(Exit.REFUSED, f"{'; '.join(problems)}. Next: {next_step}")
    echo(f"all nodes have the certificates and the secret of {folder.path}")
    if len(cas) > 1 and signers == {cas[-1]}:
        echo(f"all certificates are from the new CA. Next: remove the old CA from {folder.path / CA}, and deploy")
    elif len(cas) > 1:
        echo(f"all nodes trust the new CA. Next: give {folder.path / CA} to the clients, then renew with that CA")


def _show_backups(folder: ClusterFolder, cluster: LiveCluster) -> None:
    token_file = folder.path / BACKUP_TOKEN
    has_token = token_file.exists()
    try:
        if cluster.leader_view(folder.cluster_id(), cluster.survey(folder.nodes)) is None:  # do not wait for a leader
            raise cluster.refusal() or Fatal(Exit.NOT_READY, "no leader responds")
        status = backup_deployment.read_status(cluster)
        is_refused = has_token and backup_deployment.read_rights(cluster, token_file) is None
    except Fatal as error:
        echo(f"last complete backup: unknown ({error})")
        return
    echo(f"last complete backup: {_age(status.age_seconds)}")
    ages = ", ".join(f"{item.node} {_age(item.age_seconds)}" for item in status.nightly)
    echo(f"nightly backups: {ages or ('not monitored until you deploy' if has_token else 'off')}")
    if is_refused:
        echo(f"warning: {token_file} has no valid token. Replace it: raftq setup deploy {folder.argument}")
    if missed := ", ".join(item.node for item in status.nightly if item.missed):
        echo(f"warning: the nightly backup was missed on {missed}: see sudo journalctl -u raftq-backup there")


def _age(seconds: float | None) -> str:
    return "none yet" if seconds is None else f"{format_duration(round(seconds * 1000))} ago"


def _process_problem(name: str, node: InstalledNode, certificate: x509.Certificate, deployment: Deployment) -> str:
    if not node.is_running:
        return f"{name} does not run"
    try:
        is_loaded = deployment.cluster.serves_certificate(name, certificate)
    except OSError as error:
        return f"{name} does not respond ({error})"
    return "" if is_loaded else f"{name} has not loaded its certificate"


def _has_expired(certificate: x509.Certificate) -> bool:
    return certificate.not_valid_after_utc < datetime.now(UTC)


def _ids(cas: Sequence[x509.Certificate]) -> str:
    """Name CAs by the beginning of their SHA-256 fingerprints."""
    return " ".join(ca.fingerprint(SHA256()).hex()[:8] for ca in cas) or "-"
