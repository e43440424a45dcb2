"""The failover demo of `raftq up --tour`: enqueues a message, kills the leader, and shows that the message is not lost.

It prints each request as a curl command, sends it, and prints the response. If a step has an unexpected result, the
tour exits with the code TOUR_FAILED.
"""

import secrets
import shlex
import time
from typing import Any, NoReturn
from urllib.parse import urljoin

from raftq.cli.common.output import echo
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.local import http_probe
from raftq.node.local.http_probe import Credentials, ProbeResponse
from raftq.node.local.local_cluster import LocalCluster
from raftq.node.local.polling import wait_until

TIMEOUT_SECONDS = 60.0
BODY = '{"pay": 250, "to": "ada"}'


class Tour:
    def __init__(self, cluster: LocalCluster, credentials: Credentials) -> None:
        self._cluster = cluster
        self._credentials = credentials
        self._queue = f"/v1/queues/tour-{secrets.token_hex(3)}"

    def run(self) -> None:
        """Run all steps of the tour. Raises Fatal(TOUR_FAILED)."""
        leader = self._expect_leader()
        others = [node for node in self._cluster.running if node != leader]
        if len(others) < 2:
            _fail("it needs three running nodes")
        follower, third = others[:2]
        how = "redirects us" if self._credentials.token is None else "forwards it"
        self._print_title(
            f"{leader} leads. Enqueue a message through the follower {follower}, which {how} to the leader:"
        )
        message = self._request_json("POST", follower, "/messages", f'{{"body": {BODY}}}', 201)["messages"][0]
        self._kill(leader)
        receipt = self._lease(third, message["id"])
        self._print_title("Ack the message, since its work is done:")
        self._ack(third, receipt)
        self._print_title("Check that nothing was lost: 1 enqueued, 1 acked, 0 ready, 0 leased:")
        self._check_stats(third)
        self._restart(leader)
        self._print_title("Delete the queue of this tour, through the node that was killed:")
        self._request("DELETE", self._cluster.url(leader) + self._queue, None, (200, 204))
        echo("\nThe tour is complete: the leader was killed, and the message was not lost.")

    def _kill(self, leader: str) -> None:
        self._print_title(f"Kill the leader {leader}, without a clean shutdown:")
        echo(f"$ kill -9 {self._cluster.pid(leader)}")
        started_at = time.monotonic()
        self._cluster.kill(leader)
        echo(f"{self._expect_leader()} leads, {1000 * (time.monotonic() - started_at):.0f} ms later")

    def _lease(self, node: str, message_id: str) -> str:
        self._print_title(f"Lease the message through the third node, {node}:")
        leased = self._request_json("POST", node, "/lease", '{"max": 10, "lease_seconds": 60}', 200)["messages"]
        if [message["id"] for message in leased] != [message_id]:
            _fail(f"exactly the message {message_id} should have been leased")
        return str(leased[0]["receipt"])

    def _ack(self, node: str, receipt: str) -> None:
        results = self._request_json("POST", node, "/ack", f'{{"receipts": ["{receipt}"]}}', 200)["results"]
        if [result["status"] for result in results] != ["done"]:
            _fail("the ack should be done")

    def _check_stats(self, node: str) -> None:
        stats = self._request_json("GET", node, "/stats", None, 200)
        if (stats["ready"], stats["leased"], stats["totals"]["enqueued"], stats["totals"]["acked"]) != (0, 0, 1, 1):
            _fail("the counts should be 0 ready, 0 leased, 1 enqueued, 1 acked")

    def _restart(self, node: str) -> None:
        self._print_title(
            f"Start {node} again. It catches up, and its data has the same digest as that of the other nodes:"
        )
        self._cluster.start(node)
        self._expect_leader()
        response = self._request("GET", f"{self._cluster.url(node)}/v1/cluster/digest", None, (200,)).json()
        if len(set(response["nodes"].values())) != 1 or None in response["nodes"].values():
            _fail("all digests should be equal")

    def _expect_leader(self) -> str:
        try:
            return self._cluster.wait_ready(TIMEOUT_SECONDS)
        except Fatal as error:
            _fail(str(error), error)

    def _request_json(self, method: str, node: str, path: str, body: str | None, status: int) -> Any:
        return self._request(method, f"{self._cluster.url(node)}{self._queue}{path}", body, (status,)).json()

    def _request(self, method: str, url: str, body: str | None, expected: tuple[int, ...]) -> ProbeResponse:
        """Print and send a request, follow redirects, and retry while there is no leader (503)."""
        data = "" if body is None else f" --json '{body}'"
        default_method = "GET" if body is None else "POST"
        verb = "" if method == default_method else f" -X {method}"
        echo(f"$ curl -L{curl_flags(self._credentials)}{verb}{data} {url}")
        response = wait_until(lambda: self._try_request(method, url, body), TIMEOUT_SECONDS, f"an answer of {url}")
        if response.status not in expected:
            _fail(f"{method} {url} should be answered {expected[0]}")
        return response

    def _try_request(self, method: str, url: str, body: str | None) -> ProbeResponse | None:
        response = _send_following_redirects(method, url, body, self._credentials)
        echo(f"{response.status} {response.text.strip()}".strip())
        return None if response.status == 503 else response

    @staticmethod
    def _print_title(text: str) -> None:
        echo(f"\n# {text}")


def curl_flags(credentials: Credentials) -> str:
    """Return curl's options for the CA file and the token, in bash or zsh syntax.

    The token is read from the environment, since every local user can read a command line.
    """
    ca = "" if credentials.ca_file is None else f" --cacert {shlex.quote(str(credentials.ca_file))}"
    return ca if credentials.token is None else f'{ca} -H @<(echo "Authorization: Bearer $RAFTQ_TOKEN")'


def _send_following_redirects(method: str, url: str, body: str | None, credentials: Credentials) -> ProbeResponse:
    try:
        response = http_probe.request(method, url, body, seconds=TIMEOUT_SECONDS, credentials=credentials)
    except OSError as error:
        _fail(f"{url} does not answer: {error}", error)
    if response.location is None:
        return response
    target = urljoin(url, response.location)
    echo(f"{response.status} -> {target}")
    return _send_following_redirects(method, target, body, credentials)


def _fail(reason: str, cause: BaseException | None = None) -> NoReturn:
    raise Fatal(Exit.TOUR_FAILED, f"the tour failed: {reason}") from cause
