"""A stand-in for the routes with which `raftq setup` manages nightly backups and their tokens."""

import json

from raftq.api.http import token_format
from raftq.api.http.problems import Problem
from raftq.node.local.http_probe import ProbeResponse


class FakeBackupRoutes:
    def __init__(self):
        self.nightly, self.tokens = False, {}

    def create(self, name, scope):
        token = token_format.new()
        rights = {"namespace": "*", "grants": [{"scope": scope, "names": "*"}], "expires_at_ms": None}
        self.tokens[token_format.text(token)] = {"id": token.id, "name": name, "created_at_ms": 0, **rights}
        return token_format.text(token)

    def respond(self, method, path, body, token):
        """Return None for other routes."""
        match method, *path.split("/")[2:]:
            case "GET", "cluster", "backups":
                nightly = [{"node": "n1", "age_seconds": None, "missed": not self.tokens}] * self.nightly
                return _response(200, {"supported": True, "age_seconds": None, "nightly": nightly})
            case "PUT", "cluster", "backups":
                self.nightly = json.loads(body)["nightly"]
                return ProbeResponse(204, None, "")
            case "GET", "token":
                return (
                    _response(200, {"token": self.tokens[token]}) if token in self.tokens else problem("unauthorized")
                )
            case "GET", "tokens":
                return _response(200, {"tokens": list(self.tokens.values()), "cursor": None})
            case "POST", "tokens":
                request = json.loads(body)
                created = self.create(request["name"], request["grants"][0]["scope"])
                return _response(201, self.tokens[created] | {"token": created})
            case "DELETE", "tokens", token_id:
                self.tokens = {text: info for text, info in self.tokens.items() if info["id"] != token_id}
                return ProbeResponse(204, None, "")
        return None


def problem(kind, detail="No."):
    error = Problem(kind, detail)
    return _response(error.status, error.document())


def _response(status, content):
    return ProbeResponse(status, None, json.dumps(content))
