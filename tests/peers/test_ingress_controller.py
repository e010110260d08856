"""What `kubectl apply -k docker/kustomize/controller` makes, in a real API server.

The test stands in for the kubelet: it starts the image's entry point for each pod that the
StatefulSet has made, with the pod's ConfigMap, Secret and service account where a pod has them.
"""

import base64
import re
import ssl
import subprocess
from collections.abc import Mapping
from pathlib import Path

import pytest

from meshlb.kubernetes.kinds import config_map_named
from tests.peers.harness.backends import require
from tests.peers.harness.child import PYTHON, REPOSITORY, Child, wait_until
from tests.peers.harness.kubernetes import API_PORT, MANIFESTS, Cluster, Object
from tests.peers.harness.names import Hosts
from tests.peers.harness.recipes import put
from tests.peers.harness.visitors import Entrance, Visitors, create_sticky_sites
from tests.peers.harness.workloads import App, addresses_in_status, host_of, site, tls_secret

ADDRESSES = {f"meshlb-{number}": f"127.0.0.{number + 1}" for number in range(3)}

ACCOUNT = "system:serviceaccount:meshlb:meshlb"

WITH_OWN_RUN = ("unshare", "--mount", "sh", "-c", 'mount --bind "$0" /run && exec "$@"')


def test_the_nodes_may_read_what_they_need_and_write_only_status_and_events(
    cluster: Cluster,
) -> None:
    def rights(user: str) -> set[tuple[str, str, str]]:
        review = cluster.request(
            "POST",
            "/apis/authorization.k8s.io/v1/selfsubjectrulesreviews",
            json={"spec": {"namespace": "meshlb"}},
            headers={"Impersonate-User": user},
        )
        return {
            (verb, group, resource)
            for rule in review.json()["status"]["resourceRules"]
            for verb in rule["verbs"]
            for group in rule["apiGroups"]
            for resource in rule["resources"]
        }

    read = [
        *(("networking.k8s.io", "ingresses"), ("networking.k8s.io", "ingressclasses")),
        *(("discovery.k8s.io", "endpointslices"), ("", "services"), ("", "secrets")),
        ("", "configmaps"),
    ]
    assert rights(ACCOUNT) - rights("system:serviceaccount:meshlb:default") == {
        *((verb, *kind) for verb in ("list", "watch") for kind in read),
        ("patch", "networking.k8s.io", "ingresses/status"),
        ("create", "", "events"),
    }


def test_the_role_allows_one_config_map_and_the_class_is_valid(cluster: Cluster) -> None:
    def status_of_list(query: Mapping[str, str]) -> int:
        path, user = "/api/v1/namespaces/ingress-nginx/configmaps", {"Impersonate-User": ACCOUNT}
        return cluster.request("GET", path, params=query, headers=user).status_code

    assert status_of_list(config_map_named("ingress-nginx-controller").query) == 200
    assert status_of_list(config_map_named("another").query) == status_of_list({}) == 403
    cluster.kubectl("apply", "--dry-run=server", "--server-side", "-f", f"{MANIFESTS}/class.yaml")


def test_the_pods_form_a_cluster_and_serve_the_ingress_objects_that_exist(
    cluster: Cluster, tmp_path: Path
) -> None:
    app = App(cluster, "default/app", replicas=3)
    create_sticky_sites(app)
    cluster.create(tls_secret("default/secure", cluster.authority))
    cluster.create(site("default/secure", "app", tls=True))
    create_secret_as_documented(cluster)
    wait_until(lambda: len(cluster.items("Pod", "meshlb")) == 3, "the pods are admitted")
    pods = cluster.items("Pod", "meshlb")
    assert {(pod["spec"]["priority"], pod["status"]["qosClass"]) for pod in pods} == {
        (1_000_000, "Burstable")
    }
    app.wait_settled()

    hosts = Hosts(tmp_path, "meshlb-nodes", list(ADDRESSES.values()))
    containers = [container_of(cluster, pod, tmp_path) for pod in pods]
    for container in containers:
        hosts.show(container)
        container.start()
    for pod, container in zip(pods, containers, strict=True):
        wait_until(lambda p=pod, c=container: not c.is_running or is_ready(cluster, p), "is ready")
        assert container.is_running, container.output()

    entrances = [entrance_of(cluster, pod) for pod in pods]
    trust = ssl.create_default_context(cafile=cluster.authority.ca)
    assert [each.status(host_of("default/secure"), tls=trust) for each in entrances] == [200] * 3
    visitors = Visitors(app, entrances, 6)
    visitors.come_back_everywhere(entrances)
    assert visitors.lost == {}
    assert visitors.pods() == app.staying()
    # The old controller still owns the status.
    assert addresses_in_status(cluster, "default/secure") == []
    assert {each["verb"] for each in cluster.audit()} <= {"list", "watch"}
    assert [container.terminate() for container in containers] == [0] * 3


def create_secret_as_documented(cluster: Cluster) -> None:
    """Run the command in the comment at the top of the kustomization."""
    require("openssl")
    comment = (MANIFESTS / "kustomization.yaml").read_text().replace("\\\n#", "")
    (arguments,) = re.findall(r"kubectl (create secret .*)", comment)
    words = subprocess.check_output(["sh", "-c", f"printf '%s\\n' {arguments}"], text=True)
    cluster.kubectl(*words.split())


def container_of(cluster: Cluster, pod: Object, root: Path) -> Child:
    """Return what runs in a pod. It has its own /run, and shares the network with the others."""
    name, spec = pod["metadata"]["name"], pod["spec"]
    folder = root / name
    (container,) = spec["containers"]
    volumes = {each["name"]: each for each in spec["volumes"]}
    for mount in container["volumeMounts"]:
        write(folder / mount["mountPath"][1:], files_of(cluster, volumes[mount["name"]]))
    assert spec["serviceAccountName"] == ACCOUNT.rpartition(":")[2]
    account = {"token": cluster.new_token(), "ca.crt": cluster.ca_file.read_text()}
    write(folder / "run/secrets/kubernetes.io/serviceaccount", account | {"namespace": "meshlb"})
    template = folder / "etc/meshlb/node.toml"
    places = {"0.0.0.0:": "${NODE_ADDRESS}:", "/var/lib/meshlb": folder / "var/lib/meshlb"}
    template.write_text(put(template.read_text(), places))

    fields = {"metadata.name": name, "status.podIP": ADDRESSES[name]}
    env = {
        each["name"]: each.get("value") or fields[each["valueFrom"]["fieldRef"]["fieldPath"]]
        for each in container["env"]
    }
    env |= {"KUBERNETES_SERVICE_HOST": "127.0.0.1", "KUBERNETES_SERVICE_PORT": str(API_PORT)}
    if subprocess.run([*WITH_OWN_RUN, str(folder / "run"), "true"]).returncode != 0:
        pytest.skip("no process can have a /run of its own")
    argv = [*WITH_OWN_RUN, str(folder / "run"), "sh", str(REPOSITORY / "docker/entrypoint.sh")]
    argv += [PYTHON, "-m", "meshlb", "run", "/run/meshlb/node.toml"]
    return Child(name, argv, folder / "log", env | {"TEMPLATE": str(template)}, place=cluster.place)


def files_of(cluster: Cluster, volume: Object) -> dict[str, str]:
    if "configMap" in volume:
        return dict(cluster.get("ConfigMap", f"meshlb/{volume['configMap']['name']}")["data"])
    if "secret" in volume:
        data = cluster.get("Secret", f"meshlb/{volume['secret']['secretName']}")["data"]
        return {name: base64.b64decode(value).decode() for name, value in data.items()}
    assert "emptyDir" in volume, f"expected a volume that needs no storage class, got {volume}"
    return {}


def write(folder: Path, files: dict[str, str]) -> None:
    folder.mkdir(parents=True)
    for name, text in files.items():
        (folder / name).touch(mode=0o640)
        (folder / name).write_text(text)


def port_of(pod: Object, name: str) -> int:
    (container,) = pod["spec"]["containers"]
    (port,) = [each["containerPort"] for each in container["ports"] if each["name"] == name]
    return int(port)


def is_ready(cluster: Cluster, pod: Object) -> bool:
    """Return the result of the pod's readiness probe."""
    probe = pod["spec"]["containers"][0]["readinessProbe"]["httpGet"]
    address = ADDRESSES[pod["metadata"]["name"]]
    admin = Entrance(cluster.place, port_of(pod, probe["port"]), 0, address)
    return admin.status(address, probe["path"]) == 200


def entrance_of(cluster: Cluster, pod: Object) -> Entrance:
    """Return where the ports 80 and 443 of the load balancer lead in this pod."""
    spec = cluster.get("Service", "meshlb/meshlb")["spec"]
    assert spec["type"] == "LoadBalancer"
    assert spec["selector"].items() <= pod["metadata"]["labels"].items()
    ports = {each["port"]: port_of(pod, each["targetPort"]) for each in spec["ports"]}
    return Entrance(cluster.place, ports[80], ports[443], ADDRESSES[pod["metadata"]["name"]])
