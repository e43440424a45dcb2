"""The age of backups, missed nightly backups, and the scope `backup`."""

from raftq.api.diagnosis import backup_rules
from raftq.api.request.routing import Permission
from raftq.api.route_table import ROUTES
from raftq.queues.commands import ExpectNightlyBackups, RecordBackup
from raftq.replication.commands import Incarnate
from tests.api.request.auth_helpers import ask
from tests.api.token_helpers import bearer, guarded

PATH = "/v1/cluster/backups"
HOUR = 3600
VOTERS = ["n1", "n2", "n3"]


def missed(replica, voters=VOTERS):
    return [found.cause.node for found in backup_rules.find(replica.stale().backups(), voters, replica.wall_ms())]


async def test_a_download_counts_only_when_its_client_reports_it(client):
    assert (await client("GET", "/v1/cluster/snapshot")).status == 200
    assert (await client("GET", PATH)).json == {"supported": True, "age_seconds": None, "nightly": []}
    assert (await client("POST", PATH, {"nightly_node": "stranger"})).status == 422
    assert (await client("POST", PATH, {})).status == 204
    client.replica.later(50 * HOUR)
    assert (await client("GET", PATH)).json["age_seconds"] // HOUR == 50
    assert missed(client.replica) == []


async def test_a_backup_that_never_ran_is_missed_despite_deployments_until_it_is_turned_off(client):
    for _ in range(2):
        assert missed(client.replica) == []
        assert (await client("PUT", PATH, {"nightly": True})).status == 204
        client.replica.later(26 * HOUR)
    assert (await client("GET", PATH)).json["nightly"][0] == {"node": "n1", "age_seconds": None, "missed": True}
    assert "missed-backup" in [cause["type"] for cause in (await client("GET", "/v1/causes")).json["causes"]]
    await client("PUT", PATH, {"nightly": False})
    assert missed(client.replica) == []


async def test_other_backups_do_not_hide_a_machine_that_never_reports(client):
    for _ in range(2):
        for node in ("n1", "n3", None):
            client.replica.apply(RecordBackup(node))
        client.replica.later(24 * HOUR)
    assert missed(client.replica) == ["n2"]


async def test_a_new_node_and_a_restored_cluster_get_a_night_after_their_deployment(client):
    replica = client.replica
    replica.apply(RecordBackup("n1"))
    replica.later(30 * HOUR)
    replica.apply(ExpectNightlyBackups(VOTERS))
    replica.apply(Incarnate())
    assert missed(replica) == ["n1"]
    replica.apply(ExpectNightlyBackups(VOTERS))
    assert missed(replica) == []


async def test_the_scope_backup_is_granted_only_for_all_namespaces(serve):
    client = await guarded(serve)
    admin = bearer(client, "admin:*", namespace="*")
    token = {"name": "b", "namespace": "*", "grants": [{"scope": "backup", "names": "*"}]}
    assert (await client("GET", PATH, headers=admin)).json["supported"]
    assert (await client("POST", PATH, {}, headers=admin)).status == 204
    assert (await client("POST", "/v1/tokens", token, headers=admin)).status == 201
    assert (await client("POST", "/v1/tokens", token | {"namespace": "shop"}, headers=admin)).status == 422


async def test_a_backup_token_is_refused_by_every_route_that_needs_another_scope(client):
    client.node.tokens_required = True
    headers = bearer(client, "backup:*", namespace="*")
    allowed = (Permission.NOTHING, Permission.TOKEN, Permission.SIGNATURE, Permission.BACKUP)
    for route in ROUTES:
        if route.needs not in allowed and (route.needs, route.method) != (Permission.EACH, "GET"):
            assert (await ask(client, route, headers)).status == 403, route.pattern
