"""Installs and upgrades the chart on a real API server. It must be the first process of private namespaces.

Its argument is the chart. It prints a digest of the CA after an installation, an upgrade and another installation.
"""

from __future__ import annotations

import hashlib
import json
import subprocess
import sys

from scheduler_lab import call, start_api_server


def ca_after(*helm: str) -> str:
    subprocess.run(["helm", "--kubeconfig=config", *helm], check=True, stdout=sys.stderr)
    secret = call(f"namespaces/default/secrets/{helm[1]}-ca")
    assert sorted(secret["data"]) == ["ca.crt", "ca.key"]
    return hashlib.sha256(json.dumps(secret["data"]).encode()).hexdigest()


if __name__ == "__main__":
    chart = sys.argv[1]
    start_api_server()
    print(ca_after("install", "one", chart))
    print(ca_after("upgrade", "one", chart, "--reuse-values", "--set", "replicas=5"))
    print(ca_after("install", "other", chart))
