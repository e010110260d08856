"""What users change in the manifest for Kubernetes with kustomize, as `kubectl` renders it."""

import re
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.peers.harness.backends import require
from tests.peers.harness.network import Namespace

DOCKER = Path(__file__).parents[1] / "docker"
EXAMPLE = DOCKER / "kustomize" / "example.yaml"

Objects = dict[str, Any]


def render(folder: Path, *changes: tuple[str, str]) -> Objects:
    """The example with `changes`, beside a checkout, by kind and name without a hash."""
    (folder / "meshlb").mkdir()
    (folder / "meshlb" / "docker").symlink_to(DOCKER)
    text = EXAMPLE.read_text()
    for before, after in changes:
        assert before in text
        text = text.replace(before, after)
    site = folder / "site"
    site.mkdir()
    (site / "kustomization.yaml").write_text(text)
    for name in ("node.toml", "secret", "token", "issuer.pem", "ca.pem"):
        (site / name).write_text(f"of {name}")
    objects = yaml.safe_load_all(rendered(site))
    return {
        f"{each['kind']} {re.sub('-[0-9a-z]{10}$', '', each['metadata']['name'])}": each
        for each in objects
    }


def rendered(folder: Path) -> str:
    """What `kubectl kustomize` prints; it is without a network, for it might look for a cluster."""
    require("kubectl")
    try:
        nowhere = Namespace()
    except OSError as error:
        pytest.skip(f"network namespaces cannot be made here: {error.strerror}")
    with nowhere.entered():
        about = subprocess.run(
            ["kubectl", "version", "--client", "--output=json"], capture_output=True
        )
        if b"kustomizeVersion" not in about.stdout:
            pytest.skip("kubectl is older than 1.24, and so is its kustomize")
        done = subprocess.run(["kubectl", "kustomize", folder], capture_output=True, text=True)
    nowhere.close()
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_the_base_is_the_manifest() -> None:
    manifest = yaml.safe_load_all((DOCKER / "kubernetes.yaml").read_text())
    base = yaml.safe_load_all(rendered(DOCKER))
    assert sorted(map(repr_of, base)) == sorted(map(repr_of, manifest))


def repr_of(each: Any) -> str:
    return yaml.safe_dump(each, sort_keys=True)


def test_the_example_changes_what_it_says(tmp_path: Path) -> None:
    objects = render(tmp_path)
    assert {each["metadata"]["namespace"] for each in objects.values()} == {"shop"}
    nodes = objects["StatefulSet meshlb"]["spec"]
    pod = nodes["template"]["spec"]
    (container,) = pod["containers"]
    assert nodes["replicas"] == 5
    assert container["image"] == "registry.example/meshlb:0.2"
    assert container["resources"]["limits"] == {"memory": "1Gi"}
    assert "nodeAffinity" in pod["affinity"]
    assert nodes["template"]["metadata"]["annotations"] == {"example.com/owner": "shop"}
    assert objects["Service meshlb"]["spec"]["type"] == "NodePort"
    assert objects["PodDisruptionBudget meshlb"]["spec"]["maxUnavailable"] == 2
    # A new name for new content, so the pods are replaced.
    volumes = {each["name"]: each for each in pod["volumes"]}
    config, secret = objects["ConfigMap meshlb-config"], objects["Secret meshlb"]
    assert volumes["config"]["configMap"]["name"] == config["metadata"]["name"] != "meshlb-config"
    assert volumes["secret"]["secret"]["secretName"] == secret["metadata"]["name"] != "meshlb"
    assert volumes["secret"]["secret"]["defaultMode"] == 0o440
    ca = objects["Secret meshlb-ca"]
    assert volumes["meshlb-ca"]["secret"]["secretName"] == ca["metadata"]["name"]
    assert {"run", "tmp"} < volumes.keys()


@pytest.mark.parametrize("way", ["host-port", "ingress"])
def test_clients_come_without_a_load_balancer(tmp_path: Path, way: str) -> None:
    line = f"components: [../meshlb/docker/kustomize/{way}]"
    balancer = "      - { op: replace, path: /spec/type, value: NodePort }\n"
    objects = render(tmp_path, (f"# {line}", line), (balancer, ""))
    service = objects["Service meshlb"]["spec"]
    assert service["type"] == "ClusterIP"
    assert "externalTrafficPolicy" not in service
    (container,) = objects["StatefulSet meshlb"]["spec"]["template"]["spec"]["containers"]
    ports = {each["name"]: each.get("hostPort") for each in container["ports"]}
    if way == "host-port":
        assert ports["web"] == 80
    else:
        (rule,) = objects["Ingress meshlb"]["spec"]["rules"]
        backend = rule["http"]["paths"][0]["backend"]["service"]
        assert backend == {"name": "meshlb", "port": {"name": service["ports"][0]["name"]}}


def test_a_secret_that_is_there_is_used_by_its_name(tmp_path: Path) -> None:
    objects = render(
        tmp_path,
        ("  - { name: meshlb, files: [secret, token] }\n", ""),
        ("  - { name: meshlb-ca, files: [issuer.pem, ca.pem] }\n", ""),
        ("secretName: meshlb", "secretName: of-the-vault"),
    )
    volumes = objects["StatefulSet meshlb"]["spec"]["template"]["spec"]["volumes"]
    assert [each["secret"]["secretName"] for each in volumes if "secret" in each] == [
        "of-the-vault",
        "of-the-vault-ca",
    ]
    assert "Secret meshlb" not in objects
