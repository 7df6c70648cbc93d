"""Places the chart's pods with the real Kubernetes scheduler. It must be the first process of private namespaces.

Reads {"machines": {name: zone}, "pod": template, "count": n} from stdin, and prints the machine of each pod.
All machines but the last are half full, so the scheduler prefers that one.
"""

from __future__ import annotations

import http.client
import json
import os
import secrets
import ssl
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

TOKEN = secrets.token_hex()
CERTIFICATE = "apiserver.crt"
API_SERVER = (
    "kube-apiserver --etcd-servers=http://127.0.0.1:2379 --bind-address=127.0.0.1 --advertise-address=127.0.0.1 "
    "--cert-dir=. --endpoint-reconciler-type=none --token-auth-file=tokens --service-account-key-file=key "
    "--service-account-signing-key-file=key --service-account-issuer=lab --authorization-mode=RBAC "
    "--disable-admission-plugins=ServiceAccount,TaintNodesByCondition"
)
CONFIG = {
    "clusters": [
        {"name": "lab", "cluster": {"server": "https://127.0.0.1:6443", "certificate-authority": CERTIFICATE}}
    ],
    "users": [{"name": "lab", "user": {"token": TOKEN}}],
    "contexts": [{"name": "lab", "context": {"cluster": "lab", "user": "lab"}}],
    "current-context": "lab",
}
PODS = "namespaces/default/pods"


def call(path: str, body: object = None) -> Any:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(CERTIFICATE)
    server = http.client.HTTPSConnection("127.0.0.1", 6443, context=context)
    headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": "application/json"}
    server.request("POST" if body else "GET", f"/api/v1/{path}", json.dumps(body) if body else None, headers)
    reply = server.getresponse()
    if reply.status >= 300:
        raise OSError(reply.read())
    return json.load(reply)


def retry(read: Callable[[], Any]) -> Any:
    """The test's timeout ends the wait."""
    while True:
        try:
            return read()
        except (OSError, KeyError):
            threading.Event().wait(0.2)


def start(command: str) -> None:
    """The server ends with this process, as the whole namespace does."""
    with Path(f"{command.partition(' ')[0]}.log").open("w") as log:
        subprocess.Popen(command.split(), stdout=log, stderr=log)


def start_api_server() -> None:
    assert os.getpid() == 1
    subprocess.run(["sh", "-ec", "ip link set lo up; openssl genrsa -out key 2048"], check=True)
    Path("tokens").write_text(f"{TOKEN},lab,1,system:masters\n")
    Path("config").write_text(json.dumps(CONFIG))
    start("etcd --unsafe-no-fsync")
    start(API_SERVER)
    retry(lambda: call("namespaces/default"))


def main() -> None:
    given = json.load(sys.stdin)
    start_api_server()
    for name, zone in given["machines"].items():
        labels = {"kubernetes.io/hostname": name} | ({"topology.kubernetes.io/zone": zone} if zone else {})
        capacity = {"cpu": "16", "memory": "64Gi", "pods": "110"}
        call("nodes", {"metadata": {"name": name, "labels": labels}, "status": {"capacity": capacity}})
    for name in list(given["machines"])[:-1]:
        other = {"name": "other", "image": "other", "resources": {"requests": {"cpu": "8", "memory": "32Gi"}}}
        call(PODS, {"metadata": {"name": name}, "spec": {"nodeName": name, "containers": [other]}})
    pod = given["pod"]
    pod["spec"]["volumes"].append({"name": "data", "emptyDir": {}})
    for number in range(given["count"]):
        call(PODS, pod | {"metadata": pod["metadata"] | {"name": f"dht-{number}"}})
    start("kube-scheduler --kubeconfig=config --leader-elect=false --secure-port=0")
    print(*retry(lambda: [call(f"{PODS}/dht-{number}")["spec"]["nodeName"] for number in range(given["count"])]))


if __name__ == "__main__":
    main()
