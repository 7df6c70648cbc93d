"""Validates the Helm chart with Helm and the Kubernetes schemas, and runs its pods as containers with the same
environment, user, read-only root and volumes. tests/deployments covers scheduling. Probes, Services and updates are
untested."""

from __future__ import annotations

import copy
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from engine import REPOSITORY, Engine

from agi.core.dht.errors import IdentityRefused
from agi.core.dht.security.authority import open_authority

CHART = REPOSITORY / "deploy" / "helm" / "agi-dht"
RELEASE = "mydht"
TEMPLATE = ("template", RELEASE, CHART, "--set", "ca=own")


class Tools:
    """Helm, and a checker of Kubernetes' schemas."""

    def __init__(self, folder: Path) -> None:
        self._directory = folder
        self._helm = shutil.which("helm") or folder / "helm" / "bin" / "helm"
        pip = [sys.executable, "-m", "pip", "-q", "--disable-pip-version-check"]
        commands = [[*pip, "install", "--no-compile", "--target", folder / "checker", "kubernetes-validate"]]
        if not shutil.which("helm"):
            if not shutil.which("micromamba"):
                pytest.skip("needs helm, or micromamba to install it")
            commands.append(
                ["micromamba", "create", "-qy", "-p", folder / "helm", "-c", "conda-forge", "kubernetes-helm"]
            )
        for command in commands:
            done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=300)
            if done.returncode:
                pytest.skip(f"could not install the tools: {done.stderr[-300:]}")

    def helm(self, *arguments: object) -> str:
        return self._run(self._helm, *arguments)

    def check(self, resources: str) -> None:
        """Validates the manifests against the Kubernetes schemas, which reject unknown keys."""
        file = self._directory / "resources.yaml"
        file.write_text(resources)
        self._run(sys.executable, self._directory / "checker" / "bin" / "kubernetes-validate", "--strict", file)

    def _run(self, *command: object) -> str:
        environ = {**os.environ, "PYTHONPATH": str(self._directory / "checker")}
        words = [str(word) for word in command]
        done = subprocess.run(words, env=environ, capture_output=True, text=True, check=False, timeout=60)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout


@pytest.fixture(scope="module")
def tools(tmp_path_factory: pytest.TempPathFactory) -> Tools:
    return Tools(tmp_path_factory.mktemp("tools"))


@pytest.mark.parametrize(
    "values",
    [("ca=own",), ("certs=my-certs", "settings.DHT_REPLICATION_FACTOR=5", "replicas=5", "storage.className=fast")],
)
def test_helm_and_the_schemas_of_kubernetes_accept_the_chart(tools: Tools, values: tuple[str, ...]) -> None:
    given = [word for value in values for word in ("--set", value)]
    tools.helm("lint", "--strict", CHART, *given)
    tools.check(tools.helm("template", RELEASE, CHART, *given))


def test_a_schedule_adds_a_backup_job_to_which_no_service_routes(tools: Tools) -> None:
    values = "--set", "backup.schedule=0 3 * * *,certs=ca,backup.identity=admin"
    with pytest.raises(AssertionError, match=r"backup\.claim must name"):
        tools.helm("template", RELEASE, CHART, *values)
    resources = tools.helm("template", RELEASE, CHART, *values, "--set", "backup.claim=backups")
    tools.check(resources)
    [job] = [each for each in yaml.safe_load_all(resources) if each and each["kind"] == "CronJob"]
    pod = job["spec"]["jobTemplate"]["spec"]["template"]
    assert pod["spec"]["containers"][0]["command"] == ["agi-dht", "snapshot", "--to", "/backup/mydht", "--keep", "14"]
    assert not stateful_set(resources)["spec"]["selector"]["matchLabels"].items() <= pod["metadata"]["labels"].items()
    [node] = stateful_set(resources)["spec"]["template"]["spec"]["containers"]
    assert {"name": "DHT_STORAGE_SNAPSHOTS_EXPECTED", "value": "true"} in node["env"]
    assert pod["spec"]["containers"][0]["resources"] == node["resources"]


def test_the_backup_job_uses_the_nodes_ca(tools: Tools) -> None:
    resources = tools.helm(*TEMPLATE, "--set", "backup.schedule=@daily,backup.claim=backups")
    tools.check(resources)
    kinds = {each["kind"]: each for each in yaml.safe_load_all(resources) if each}
    pod = kinds["CronJob"]["spec"]["jobTemplate"]["spec"]["template"]["spec"]
    [container] = pod["containers"]
    [volume] = [each for each in pod["volumes"] if "secret" in each]
    [mount] = [each for each in container["volumeMounts"] if each["name"] == volume["name"]]
    assert volume["secret"]["secretName"] == "own"
    assert {"name": "AGI_DHT_HOME", "value": mount["mountPath"].removesuffix("/certs")} in container["env"]


def test_numbers_in_a_values_file_reach_the_node_unchanged(tools: Tools, tmp_path: Path) -> None:
    """Helm parses these numbers as floats, as it does with the values of an earlier release (`--reuse-values`)."""
    given = {"DHT_BYTES": 134217728, "DHT_MANY": 10**15, "DHT_NONE": 0, "DHT_LESS": -3000000, "DHT_PART": 0.25}
    given |= {"DHT_TEXT": "134217728", "DHT_YES": True}
    (tmp_path / "values.yaml").write_text(yaml.safe_dump({"settings": given}))
    nodes = stateful_set(tools.helm(*TEMPLATE, "-f", tmp_path / "values.yaml"))
    [container] = nodes["spec"]["template"]["spec"]["containers"]
    variables = {each["name"]: each.get("value") for each in container["env"]}
    assert {name: variables[name] for name in given} == {
        "DHT_BYTES": "134217728", "DHT_MANY": "1000000000000000", "DHT_NONE": "0", "DHT_LESS": "-3000000",
        "DHT_PART": "0.25", "DHT_TEXT": "134217728", "DHT_YES": "true",
    }  # fmt: skip


def test_a_rendering_without_a_cluster_generates_no_ca(tools: Tools) -> None:
    tools.helm("lint", "--strict", CHART)
    with pytest.raises(AssertionError, match="copy its CA into a Secret of your own"):
        tools.helm("template", RELEASE, CHART)


def test_the_certificates_name_the_services_and_the_users_own_hosts(tools: Tools) -> None:
    nodes = stateful_set(tools.helm(*TEMPLATE, "--namespace", "ai", "--set", "settings.DHT_SECURITY_NAMES=db.example"))
    [container] = nodes["spec"]["template"]["spec"]["containers"]
    [names] = [each["value"].split(",") for each in container["env"] if each["name"] == "DHT_SECURITY_NAMES"]
    assert {"mydht", "mydht.ai.svc", "mydht-nodes.ai.svc.cluster.local", "db.example"} <= {*names}


def test_chart_leaves_the_user_id_to_openshift(tools: Tools) -> None:
    """OpenShift refuses pods whose user id is outside the project's range."""
    for wish in ("--api-versions", "security.openshift.io/v1"), ("--set", "anyUser=true"):
        nodes = stateful_set(tools.helm(*TEMPLATE, *wish))
        assert not {"runAsUser", "runAsGroup", "fsGroup"} & {*nodes["spec"]["template"]["spec"]["securityContext"]}


def test_the_chart_refuses_fewer_nodes_than_it_waits_for(tools: Tools) -> None:
    with pytest.raises(AssertionError, match=r"replicas \(1\) is below seeds \(3\)"):
        tools.helm(*TEMPLATE, "--set", "replicas=1")


@pytest.fixture
def pods(engine: Engine, image: str, tools: Tools, tmp_path: Path) -> Iterator[list[str]]:
    """The pods of three nodes, started in sequence. The last one runs as an arbitrary user, as on OpenShift."""
    rendered = tools.helm(*TEMPLATE, "--set", f"image={image}")
    nodes = stateful_set(rendered)
    open_authority(tmp_path / "ca", "dht")
    engine.run("podman", "network", "create", "kube")
    names = [f"{RELEASE}-{number}" for number in range(nodes["spec"]["replicas"])]
    try:
        for number, name in enumerate(names):
            if name == names[-1]:
                nodes["spec"]["template"]["spec"]["securityContext"] = {"runAsUser": 1000680000, "runAsGroup": 0}
            *claims, pod = pod_of(nodes, number)
            mount_secret(pod, tmp_path / "ca", tmp_path / f"{name}-secret")
            (tmp_path / name).write_text(yaml.safe_dump_all([*claims, pod]))
            alias = f"{name}.{nodes['spec']['serviceName']}.default.svc"
            engine.run("podman", "kube", "play", "--network", f"kube:alias={alias}", tmp_path / name)
        yield names
    finally:
        engine.try_out("podman", "pod", "rm", "-f", *names)
        engine.run("podman", "volume", "prune", "-f")
        engine.run("podman", "network", "rm", "-f", "kube")


def test_its_pods_form_a_cluster(engine: Engine, pods: list[str]) -> None:
    first, *_, last = [f"{pod}-dht" for pod in pods]
    engine.run("podman", "exec", first, "agi-dht", "wait-healthy", "--wait", "100")
    engine.run("podman", "exec", first, "agi-dht", "put", "greeting", "hello")
    assert engine.run("podman", "exec", last, "agi-dht", "get", "greeting") == "hello"
    assert engine.run("podman", "exec", last, "id", "-u") == "1000680000"
    new_identity = "agi-dht", "certs", "user", "app", "--role", "writer", "--print"
    assert "PRIVATE KEY" in engine.run("podman", "exec", first, *new_identity)
    stranger = "podman", "exec", "-e", "AGI_DHT_HOME=/tmp/other", last, "agi-dht", "get", "greeting", "--connect"
    refused = engine.try_out(*stranger, f"{pods[0]}.{RELEASE}-nodes.default.svc:7000")
    assert refused.returncode == IdentityRefused.exit_code, refused.stdout + refused.stderr


def test_the_directories_of_the_image_are_open_to_any_user(engine: Engine, image: str) -> None:
    folders = ("/var/lib/agi", "/var/lib/agi/dht", "/var/lib/agi/certs", "/var/lib/agi/home")
    anybody = ("podman", "run", "--rm", "--user", "1000680000:0", "--entrypoint", "touch")
    engine.run(*anybody, image, *(f"{folder}/x" for folder in folders))


def stateful_set(rendered: str) -> dict[str, Any]:
    [nodes] = [found for found in yaml.safe_load_all(rendered) if found["kind"] == "StatefulSet"]
    return nodes


def mount_secret(pod: dict[str, Any], certs: Path, folder: Path) -> None:
    """Replaces a pod's Secret with files that have the owner and mode that the kubelet gives them, unlike podman."""
    [volume] = [each for each in pod["spec"]["volumes"] if "secret" in each]
    mounted = volume.pop("secret")
    assert mounted["secretName"] == "own"
    folder.mkdir(mode=0o755)
    for name in ("ca.key", "ca.crt"):
        shutil.copy(certs / name, folder)
        (folder / name).chmod(mounted["defaultMode"])
        os.chown(folder / name, 0, pod["spec"]["securityContext"]["runAsGroup"])
    volume["hostPath"] = {"path": str(folder)}


def pod_of(nodes: dict[str, Any], number: int) -> list[dict[str, Any]]:
    """The pod that a StatefulSet makes, and its volume claims, in the form that podman understands."""
    spec = nodes["spec"]
    name = f"{nodes['metadata']['name']}-{number}"
    pod = {"apiVersion": "v1", "kind": "Pod", **copy.deepcopy(spec["template"])}
    pod["metadata"]["name"] = pod["spec"]["hostname"] = name
    [container] = pod["spec"]["containers"]
    for key in ("ports", "startupProbe", "livenessProbe", "readinessProbe"):  # podman would publish the ports
        container.pop(key)
    for variable in container["env"]:  # podman has no machines or their labels, and does not expand $(NAME)
        if variable["name"] == "DHT_NODE_ZONE":
            del variable["valueFrom"]
            variable["value"] = ""
        elif "value" in variable:
            variable["value"] = variable["value"].replace("$(DHT_NODE_ID)", name)
    renamed = {volume["name"]: f"{volume['name']}-{number}" for volume in pod["spec"]["volumes"]}
    for volume in pod["spec"]["volumes"]:  # podman shares an emptyDir of one name among all pods
        volume["name"] = renamed[volume["name"]]
    for mount in container["volumeMounts"]:
        mount["name"] = renamed.get(mount["name"], mount["name"])
    claims = []
    for template in spec["volumeClaimTemplates"]:
        kind = template["metadata"]["name"]
        claim = f"{kind}-{name}"
        claims.append(
            {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": claim}, "spec": template["spec"]}
        )
        pod["spec"]["volumes"].append({"name": kind, "persistentVolumeClaim": {"claimName": claim}})
    return [*claims, pod]
