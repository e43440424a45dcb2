"""Reports a complete backup to the cluster, which shows its age and notices a missed one."""

import json
import time
from urllib.parse import urlsplit

from raftq.cli.common.output import echo
from raftq.client.errors import NODE_TYPES
from raftq.node.local import http_probe
from raftq.node.local.http_probe import Credentials

#: The pauses before the attempts. Together they outlast an election.
_PAUSES_SECONDS = (0, 1, 3)
#: The responses of a node, or of a cluster, whose release does not record backups.
_UNSUPPORTED = (404, 409)


def report_completion(node_url: str, credentials: Credentials, nightly_node: str | None) -> None:
    """Print a warning if the report fails. The backup itself is still good."""
    body = json.dumps({"nightly_node": nightly_node})
    for pause_seconds in _PAUSES_SECONDS:
        time.sleep(pause_seconds)
        try:
            response = http_probe.request("POST", f"{node_url}/v1/cluster/backups", body, credentials=credentials)
            if response.location and urlsplit(response.location).scheme in ("https", urlsplit(node_url).scheme):
                response = http_probe.request("POST", response.location, body, credentials=credentials)
        except OSError as error:
            reason = str(error)
            continue
        if response.status == 204 or (response.status in _UNSUPPORTED and NODE_TYPES in response.text):
            return
        reason = f"status {response.status}"
        if response.status in (401, 403, 422):
            break
    echo(f"raftq: the backup is complete, but the cluster did not record it ({reason}): see raftq why", err=True)
