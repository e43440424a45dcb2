"""The cluster DNS and the volume provisioner of the drill's Kubernetes, which cannot pull the usual ones."""

import json
import shutil
import socket
import struct
import threading
import time
import traceback
from pathlib import Path
from urllib.request import Request, urlopen

VOLUMES = Path("volumes").absolute()
ANY_MACHINE = {"nodeSelectorTerms": [{"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}]}
TYPE_A, RESPONSE, NO_SUCH_NAME, NAME_OF_QUESTION = 1, 0x8580, 3, 0xC00C


def api(path, method="GET", body=None):
    """Send a request through `kubectl proxy`."""
    data, headers = body and json.dumps(body).encode(), {"Content-Type": "application/json"}
    with urlopen(Request(f"http://127.0.0.1:8001{path}", data, headers, method=method), timeout=20) as response:
        return json.load(response)


def addresses_by_name():
    names = {}
    for service in api("/api/v1/services")["items"]:
        if service["spec"]["clusterIP"] != "None":
            names[service["metadata"]["name"]] = service["spec"]["clusterIPs"]
    for part in api("/apis/discovery.k8s.io/v1/endpointslices")["items"]:
        service = part["metadata"]["labels"]["kubernetes.io/service-name"]
        for endpoint in part["endpoints"] or []:
            if "hostname" in endpoint and endpoint["conditions"].get("ready"):
                names[f"{endpoint['hostname']}.{service}"] = endpoint["addresses"]
    return {f"{name}.default.svc.cluster.local": addresses for name, addresses in names.items()}


def provide_volumes():
    """Give each claim a folder. Like a cloud's provisioner, delete the data with the claim, unless it is retained."""
    volumes = {volume["metadata"]["name"]: volume for volume in api("/api/v1/persistentvolumes")["items"]}
    for claim in api("/api/v1/persistentvolumeclaims")["items"]:
        if (name := claim["metadata"]["uid"]) not in volumes:
            (VOLUMES / name / "lost+found").mkdir(0o700, parents=True, exist_ok=True)
            spec = {
                "capacity": claim["spec"]["resources"]["requests"],
                "accessModes": claim["spec"]["accessModes"],
                "storageClassName": "folders",
                "persistentVolumeReclaimPolicy": "Delete",
                "local": {"path": str(VOLUMES / name)},
                "claimRef": {key: claim["metadata"][key] for key in ("name", "namespace", "uid")},
                "nodeAffinity": {"required": ANY_MACHINE},
            }
            metadata = {"name": name, "annotations": {"pv.kubernetes.io/provisioned-by": "drill.example/folders"}}
            api("/api/v1/persistentvolumes", "POST", {"metadata": metadata, "spec": spec})
    for name, volume in volumes.items():
        if (volume["status"]["phase"], volume["spec"]["persistentVolumeReclaimPolicy"]) == ("Released", "Delete"):
            shutil.rmtree(VOLUMES / name, ignore_errors=True)
            api(f"/api/v1/persistentvolumes/{name}", "DELETE")


class Dns:
    def __init__(self):
        self.names = {}

    def serve(self):
        with socket.socket(type=socket.SOCK_DGRAM) as server:
            server.bind(("10.27.0.53", 53))
            while True:
                try:
                    query, client = server.recvfrom(1500)
                    server.sendto(self.respond(query), client)
                except Exception:
                    traceback.print_exc()

    def respond(self, query):
        end, labels = 12, []
        while length := query[end]:
            labels.append(query[end + 1 : end + 1 + length].decode().lower())
            end += length + 1
        known = self.names.get(".".join(labels), [])
        found = known if int.from_bytes(query[end + 1 : end + 3]) == TYPE_A else []
        header = struct.pack(">5H", RESPONSE | (0 if known else NO_SUCH_NAME), 1, len(found), 0, 0)
        records = [struct.pack(">HHHIH4s", NAME_OF_QUESTION, TYPE_A, 1, 0, 4, socket.inet_aton(ip)) for ip in found]
        return b"".join([query[:2], header, query[12 : end + 5], *records])


if __name__ == "__main__":
    dns = Dns()
    threading.Thread(target=dns.serve, daemon=True).start()
    while True:
        try:
            dns.names = addresses_by_name()
            provide_volumes()
        except Exception:  # the pods would wait forever without their DNS
            traceback.print_exc()
        time.sleep(1)
