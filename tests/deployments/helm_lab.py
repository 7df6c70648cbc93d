"""Takes the chart's CA through its life on a real API server. It must be the first process of private namespaces.

Its arguments are the chart and that of a release. Helm has rights in one namespace only.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import threading

from scheduler_lab import call, start_api_server

AS_USER = "--kube-as-user=ann"


def run(*command: str) -> subprocess.CompletedProcess[str]:
    environment = os.environ | {"KUBECONFIG": "config"}
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)


def succeed(*command: str) -> None:
    done = run(*command)
    assert done.returncode == 0, done.stderr


def ca_in(name: str) -> str:
    data = call(f"namespaces/default/secrets/{name}")["data"]
    assert sorted(data) == ["ca.crt", "ca.key"]
    return json.dumps(data)


def ca_after(*helm: str) -> str:
    succeed("helm", AS_USER, *helm)
    return ca_in(f"{helm[1]}-ca")


def main(chart: str, earlier: str) -> None:
    start_api_server()
    while run("kubectl", "get", "--raw=/readyz").returncode:  # Until then, the built-in roles may be missing.
        threading.Event().wait(0.2)
    succeed(
        "kubectl", "create", "role", "owner", "--verb=*", "--resource=secrets,services,statefulsets.apps,pdb.policy"
    )
    succeed("kubectl", "create", "rolebinding", "ann", "--role=owner", "--user=ann")
    first = ca_after("install", "one", chart)
    assert ca_after("upgrade", "one", chart, "--reuse-values", "--set", "replicas=5") == first
    assert ca_after("uninstall", "one") == first
    assert ca_after("install", "one", chart) == first
    succeed("helm", "install", "one", chart, "--namespace=new", "--create-namespace")

    for name, options in (("two", ()), ("three", ("--set", "certs=three-ca"))):
        before = ca_after("install", name, earlier)
        assert before != first
        assert ca_after("upgrade", name, chart, *options) == before
        assert ca_after("uninstall", name) == before

    [copy] = [line for line in run("helm", "template", "one", chart).stderr.splitlines() if "kubectl" in line]
    succeed("sh", "-c", copy)
    assert ca_in("one-own-ca") == first
    succeed("kubectl", "delete", "secret", "one-ca")
    assert "restore that Secret" in run("helm", "upgrade", "one", chart).stderr
    succeed("helm", "upgrade", "one", chart, "--set", "ca=one-own-ca")


if __name__ == "__main__":
    main(*sys.argv[1:])
