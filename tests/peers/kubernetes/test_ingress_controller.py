"""The plain manifests and the Helm chart in a real API server, with real nodes in their pods."""

import json
import os
import re
import ssl
import subprocess
from collections.abc import Mapping
from pathlib import Path

import pytest
import yaml

from meshlb.kubernetes.kinds import config_map_kind
from tests.peers.harness import gateways, rpc_calls
from tests.peers.harness.backends import require
from tests.peers.harness.child import PYTHON, REPOSITORY, wait_until
from tests.peers.harness.controller_pods import ControllerPods, secret_of
from tests.peers.harness.gateway_definitions import define_gateway_api
from tests.peers.harness.history import RELEASES, with_bytecode
from tests.peers.harness.kubernetes import MANIFESTS, Cluster, Object, program
from tests.peers.harness.mesh import new_secret
from tests.peers.harness.prometheus import wait_for_scrapes
from tests.peers.harness.visitors import Entrance, Visitor, Visitors, create_sticky_sites
from tests.peers.harness.workloads import (
    App,
    addresses_in_status,
    host_of,
    metadata,
    namespace,
    site,
    tls_secret,
)

CHART = str(REPOSITORY / "docker/chart")
PUBLIC = "--set=controller.service.type=LoadBalancer"

READ = ("list", "watch")
INGRESS_RIGHTS = {
    *((verb, kind) for verb in READ for kind in ("ingresses", "ingressclasses", "endpointslices")),
    *((verb, kind) for verb in READ for kind in ("services", "secrets", "configmaps")),
    *(("patch", "ingresses/status"), ("create", "events")),
}


def rights(cluster: Cluster, account: str, within: str) -> set[tuple[str, str]]:
    """Return what the service account NAMESPACE:NAME may do in a namespace, and others may not."""

    def of(user: str) -> set[tuple[str, str]]:
        review = cluster.request(
            "POST",
            "/apis/authorization.k8s.io/v1/selfsubjectrulesreviews",
            json={"spec": {"namespace": within}},
            headers={"Impersonate-User": f"system:serviceaccount:{user}"},
        )
        rules = review.json()["status"]["resourceRules"]
        return {
            (verb, kind) for rule in rules for verb in rule["verbs"] for kind in rule["resources"]
        }

    return of(account) - of("default:default")


def create_restricted_namespace(cluster: Cluster, name: str) -> None:
    labels = {f"pod-security.kubernetes.io/{mode}": "restricted" for mode in ("enforce", "warn")}
    cluster.create({"kind": "Namespace", "metadata": metadata(name, labels=labels)})


def test_the_nodes_may_write_only_status_events_and_services_of_their_own_namespace(
    cluster: Cluster,
) -> None:
    with_status = ["gatewayclasses", "gateways", "httproutes", "grpcroutes"]
    with_status += ["backendtlspolicies", "xbackendtrafficpolicies"]
    anywhere = rights(cluster, "meshlb:meshlb", "default")
    assert anywhere == INGRESS_RIGHTS | {
        *(
            (verb, kind)
            for verb in READ
            for kind in (*with_status, "referencegrants", "namespaces")
        ),
        *(("patch", f"{kind}/status") for kind in with_status),
    }
    assert rights(cluster, "meshlb:meshlb", "meshlb") - anywhere == {
        (verb, "services") for verb in ("create", "patch", "delete")
    }


def test_the_pods_of_the_plain_manifests_serve_the_ingress_objects_that_exist(
    cluster: Cluster, tmp_path: Path
) -> None:
    app = App(cluster, "default/app", replicas=3)
    create_sticky_sites(app)
    cluster.create(tls_secret("default/secure", cluster.authority))
    cluster.create(site("default/secure", "app", tls=True))
    create_secrets_as_documented(cluster, tmp_path)
    app.wait_settled()
    pods = ControllerPods(cluster, "meshlb/meshlb")
    pods.roll_out()
    assert {
        (each.pod["spec"]["priority"], each.pod["status"]["qosClass"])
        for each in pods.containers.values()
    } == {(1_000_000, "Burstable")}

    entrances = pods.entrances()
    trust = ssl.create_default_context(cafile=cluster.authority.ca)
    both = entrances + pods.entrances(ipv6=True)
    assert [each.status(host_of("default/secure"), tls=trust) for each in both] == [200] * 6
    visitors = Visitors(app, entrances, 6)
    visitors.come_back_everywhere(entrances)
    assert visitors.lost == {}
    assert visitors.pods() == app.staying()
    # The old controller still owns the status.
    assert addresses_in_status(cluster, "default/secure") == []
    own = [each for each in cluster.audit() if each["user"]["username"].endswith(":meshlb:meshlb")]
    assert {each["verb"] for each in own} == set(READ)
    pods.stop()


def create_secrets_as_documented(cluster: Cluster, folder: Path) -> None:
    """Run the commands in the comment at the top of the kustomization."""
    require("openssl")
    comment = (MANIFESTS / "kustomization.yaml").read_text().replace("\\\n#", "")
    _apply, *commands = re.findall(r"(?m)^#   (\w.*)", comment)
    functions = f'meshlb() {{ {PYTHON} -m meshlb "$@"; }}\n'
    functions += f'kubectl() {{ {program("kubectl")} --cache-dir=cache "$@"; }}\n'
    env = os.environ | {"KUBECONFIG": f"{cluster.folder}/admin.conf", "PYTHONPATH": str(REPOSITORY)}
    with cluster.place.entered():
        subprocess.run(
            ["bash", "-ec", functions + "\n".join(commands)], cwd=folder, env=env, check=True
        )


def test_the_plain_manifests_publish_nothing_unasked_and_keep_the_service_of_the_last_release(
    cluster: Cluster,
) -> None:
    released = with_bytecode(RELEASES["0.10.0"]) / MANIFESTS.relative_to(REPOSITORY)
    before = cluster.get("StatefulSet", "meshlb/meshlb")["spec"]
    assert "statefulset.apps/meshlb configured" in cluster.kubectl("apply", "-k", str(released))
    service = cluster.get("Service", "meshlb/meshlb")
    assert service["spec"]["type"] == "LoadBalancer"
    with pytest.raises(AssertionError, match='Unsupported value: "choose-a-component-in-kus'):
        cluster.kubectl("apply", "-k", str(MANIFESTS))
    cluster.apply_manifests("load-balancer")
    assert addressing(cluster.get("Service", "meshlb/meshlb")) == addressing(service)
    assert cluster.get("StatefulSet", "meshlb/meshlb")["spec"] == before

    cluster.delete("Service", "meshlb/meshlb")
    with pytest.raises(AssertionError, match="Unsupported value"):
        cluster.kubectl("apply", "-k", str(MANIFESTS))
    assert cluster.items("Service", "meshlb", fieldSelector="metadata.name=meshlb") == []
    for component, kind in (("cluster-ip", "ClusterIP"), ("load-balancer", "LoadBalancer")):
        cluster.apply_manifests(component)
        assert cluster.get("Service", "meshlb/meshlb")["spec"]["type"] == kind


def addressing(service: Object) -> tuple[str, Object]:
    """Return what has to stay for a Service to keep its addresses and ports."""
    return service["metadata"]["uid"], service["spec"]


@pytest.mark.parametrize("way", ["helm", "template"])
def test_an_upgrade_from_0_10_0_keeps_addresses_sessions_and_metrics(
    cluster: Cluster, tmp_path: Path, way: str
) -> None:
    """Helm upgrades a release that has made its own Secret, `helm template` one with yours."""
    create_restricted_namespace(cluster, way)
    cluster.create(namespace(f"{way}-shop"))
    app = App(cluster, f"{way}-shop/app", replicas=3)
    create_sticky_sites(app)
    app.wait_settled()
    pods = ControllerPods(cluster, f"{way}/{way}-meshlb")
    values = ["--set=gateway.enabled=false"]
    if way == "template":
        keys = [f"--from-literal={key}={new_secret()}" for key in ("secret", "token")]
        cluster.kubectl(f"-n{way}", "create", "secret", "generic", "own", *keys)
        values.append("--set=existingSecret=own")

    def deploy(chart: object, *more: str) -> None:
        words = (way, str(chart), f"-n{way}", *values, *more)
        if way == "helm":
            cluster.helm("upgrade", "--install", "--reset-then-reuse-values", *words)
        else:
            (tmp_path / "objects.yaml").write_text(cluster.helm("template", *words))
            cluster.kubectl("apply", "-f", str(tmp_path / "objects.yaml"))

    def services() -> list[tuple[str, Object]]:
        return [addressing(each) for each in cluster.items("Service", way)]

    def after_each_step() -> None:
        visitors.come_back_everywhere(pods.entrances())
        if len(pods.containers) == 3 and not schemes:
            schemes.extend(scrape_as_the_monitor_says(cluster, pods, way, values, tmp_path))

    released = with_bytecode(RELEASES["0.10.0"]) / "docker/chart"
    deploy(released, "--set=controller.image.tag=release-0.10.0")
    pods.run_jobs(int(way == "helm"))
    pods.roll_out()
    assert all("0.10.0" in each.meshlb("status").stdout for each in pods.containers.values())
    visitors, before = Visitors(app, pods.entrances(), 6), services()

    with pytest.raises(AssertionError, match=r"expected controller\.service\.type"):
        deploy(CHART)
    deploy(CHART, PUBLIC, "--set=controller.image.tag=next")
    assert pods.run_jobs(1 + (way == "helm"))[-1] == f"Secret {way}/{way}-meshlb-ca created"
    schemes: list[str] = []
    pods.roll_out(after_each_step)
    assert schemes == ["http", "http", "https"]
    assert (visitors.lost, visitors.failures, services()) == ({}, [], before)
    pods.stop()

    # The manual replaces the CA in this way.
    ca = secret_of(cluster, f"{way}/{way}-meshlb-ca")
    (job,) = re.findall(r"job\S+-make-ca-\w+", cluster.kubectl(f"-n{way}", "get", "job", "-oname"))
    cluster.kubectl(f"-n{way}", "delete", job, f"secret/{way}-meshlb-ca")
    deploy(CHART, PUBLIC, "--set=controller.image.tag=next")
    pods.run_jobs(1)
    assert secret_of(cluster, f"{way}/{way}-meshlb-ca") != ca
    cluster.delete("StatefulSet", f"{way}/{way}-meshlb")


def scrape_as_the_monitor_says(
    cluster: Cluster, pods: ControllerPods, release: str, values: list[str], folder: Path
) -> list[str]:
    """Give Prometheus the settings of the chart's ServiceMonitor; return each target's scheme."""
    monitoring = ("--set=controller.metrics.serviceMonitor.enabled=true", PUBLIC, *values)
    objects = yaml.safe_load_all(cluster.helm("template", release, CHART, *monitoring))
    (monitor,) = [each for each in objects if each["kind"] == "ServiceMonitor"]
    (endpoint,) = monitor["spec"]["endpoints"]
    ca, token = endpoint["tlsConfig"]["ca"]["secret"], endpoint["authorization"]["credentials"]
    (folder / "ca.pem").write_text(secret_of(cluster, f"{release}/{ca['name']}")[ca["key"]])
    rules = [
        {re.sub("([A-Z])", r"_\1", key).lower(): value for key, value in rule.items()}
        for rule in endpoint["relabelings"]
    ]
    targets = [
        {"targets": [f"{each.address}:7900"], "labels": discovered_labels(each.pod)}
        for each in pods.containers.values()
    ]
    job = {
        "job_name": "meshlb",
        "scheme": endpoint["scheme"],
        "tls_config": {"ca_file": str(folder / "ca.pem")},
        # These pods have no `read-token`, because the cluster lacks the Prometheus Operator.
        "authorization": {"credentials": secret_of(cluster, f"{release}/{token['name']}")["token"]},
        "relabel_configs": rules,
        "static_configs": targets,
    }
    urls = wait_for_scrapes({"scrape_configs": [job]}, 3, cluster.place, folder)
    return sorted(url.partition(":")[0] for url in urls)


def discovered_labels(pod: Object) -> dict[str, str]:
    """Return the labels that Prometheus gives a pod for its name and annotations."""
    labels = {"name": pod["metadata"]["name"]}
    for key, value in pod["metadata"]["annotations"].items():
        labels["annotation_" + re.sub(r"\W", "_", key)] = value
    return {f"__meta_kubernetes_pod_{name}": value for name, value in labels.items()}


def test_helm_installs_upgrades_and_rolls_back_without_moving_a_session(cluster: Cluster) -> None:
    define_gateway_api(cluster)
    create_restricted_namespace(cluster, "edge")
    cluster.create(namespace("shop"))
    app = App(cluster, "shop/app", replicas=3)
    create_sticky_sites(app)
    app.wait_settled()
    pods = ControllerPods(cluster, "edge/edge-meshlb")
    release = ("edge", "--namespace=edge")

    cluster.helm("install", *release, CHART, PUBLIC)
    names = ("edge/edge-meshlb", "edge/edge-meshlb-ca")
    assert pods.run_jobs() == [f"Secret {name} created" for name in names]
    secrets = [secret_of(cluster, name) for name in names]
    pods.roll_out()
    visitors = Visitors(app, pods.entrances(), 6)
    visitors.sessions += sessions_of_a_route(cluster, pods.entrances())
    assert visitors.pods() == app.staying()
    rpc: Object = {"kind": "GRPCRoute", "hostnames": ["rpc.example"]}
    cluster.create(gateways.route("shop/rpc", "edge/edge-meshlb", gateways.to("app"), **rpc))
    calls: list[rpc_calls.Call] = [("rpc.example", "/shop.Cart/Get", {})]
    gateways.eventually(lambda: rpc_calls.call(pods.entrances()[0], calls), ["app"], "gRPC works")

    def replace_all_pods(*command: str) -> None:
        before = set(pods.containers)
        cluster.helm(*command)
        assert pods.run_jobs() == [f"Secret {name} exists, and stays as it is" for name in names]
        pods.roll_out(lambda: visitors.come_back_everywhere(pods.entrances()))
        assert before.isdisjoint(pods.containers)
        assert (visitors.lost, visitors.failures) == ({}, [])

    changes = "controller.image.tag=next,controller.allowSnippetAnnotations=true"
    replace_all_pods("upgrade", *release, CHART, PUBLIC, "--set", changes)
    replace_all_pods("rollback", *release)

    cluster.create(gateways.gateway("shop/own", gatewayClassName="edge-meshlb"))
    wait_until(lambda: len(cluster.items("Service", "edge")) == 3, "the Gateway has a Service")
    cluster.helm("uninstall", *release)
    for kind in ("Pod", "Service", "Gateway"):
        gateways.eventually(lambda k=kind: cluster.items(k, "edge"), [], f"each {kind} is gone")
    pods.stop()
    assert rights(cluster, "edge:edge-meshlb", "edge") == set()
    assert [secret_of(cluster, name) for name in names] == secrets


def test_the_notes_of_the_chart_leave_a_healthy_cluster_after_scaling(cluster: Cluster) -> None:
    cluster.create(namespace("scaled"), namespace("store"))
    app = App(cluster, "store/app", replicas=3)
    create_sticky_sites(app)
    app.wait_settled()
    pods = ControllerPods(cluster, "scaled/scaled-meshlb")
    upgrade: tuple[str, ...] = ("upgrade", "--install", "scaled", CHART, "-nscaled", PUBLIC)
    upgrade += ("--set=gateway.enabled=false",)

    def scale(replicas: int) -> str:
        notes = cluster.helm(*upgrade, f"--set=controller.replicaCount={replicas}")
        if not pods.containers:
            pods.run_jobs()
        pods.roll_out()
        return notes

    def statuses() -> list[Object]:
        nodes = pods.containers.values()
        return [json.loads(each.meshlb("status", "--json").stdout) for each in nodes]

    def follow(notes: str) -> None:
        by_name = {each.name: each for each in pods.containers.values()}
        for words in re.findall(r"kubectl (.* wait .*)", notes):
            cluster.kubectl(*words.split())
        for name, words in re.findall(r"exec (\S+) -- meshlb (forget .*)", notes):
            done = by_name[name].meshlb(*words.split())
            assert done.returncode == 0, done.stderr

        def is_healthy(status: Object) -> bool:
            kinds = {each["kind"] for each in status["findings"]}
            troubles = kinds & {"majority", "members_missing", "redundancy"}
            return status["quorate"] and {*status["voters"]} == by_name.keys() and not troubles

        wait_until(lambda: all(map(is_healthy, statuses())), "just the present pods vote")

    follow(scale(5))
    visitors = Visitors(app, pods.entrances(), 6)
    follow(scale(3))
    notes = scale(1)
    wait_until(lambda: "meshlb forget" in str(statuses()[0]["findings"]), "a finding says it too")
    assert not statuses()[0]["quorate"]
    follow(notes)
    follow(scale(3))
    visitors.come_back_everywhere(pods.entrances())
    assert (visitors.lost, visitors.failures) == ({}, [])

    with_volumes = "--set=controller.replicaCount=2,controller.persistence.enabled=true"
    notes = cluster.helm(*upgrade, with_volumes, "--dry-run=server")
    assert re.findall(r"delete pvc (.*)", notes) == ["pins-scaled-meshlb-2"]
    cluster.helm("uninstall", "scaled", "-nscaled")
    pods.stop()


def test_helm_refuses_a_monitor_whose_token_is_missing_from_the_secret(cluster: Cluster) -> None:
    cluster.create(namespace("watched"))
    for name, key in (("old", "token"), ("new", "read-token")):
        cluster.kubectl("-nwatched", "create", "secret", "generic", name, f"--from-literal={key}=a")
    render = ("template", "watched", CHART, "-nwatched", "--dry-run=server", PUBLIC)
    monitor = "--set=controller.metrics.serviceMonitor.enabled=true,existingSecret="
    with pytest.raises(AssertionError, match="needs the key read-token in the Secret old"):
        cluster.helm(*render, f"{monitor}old")
    # With the key it renders, and only the Prometheus Operator is missing.
    with pytest.raises(AssertionError, match='no matches for kind "ServiceMonitor"'):
        cluster.helm(*render, f"{monitor}new")


def sessions_of_a_route(cluster: Cluster, entrances: list[Entrance]) -> list[Visitor]:
    """Attach a sticky HTTPRoute to the chart's Gateway, and begin sessions there."""
    host, rule = "route.example", gateways.to("app", sessionPersistence={"type": "Cookie"})
    cluster.create(gateways.route("shop/app", "edge/edge-meshlb", rule, hostnames=[host]))
    gateways.eventually(lambda: {each.status(host) for each in entrances}, {200}, "it is served")
    gateways.wait_for_status(cluster, "HTTPRoute", "shop/app", Accepted=True)
    sessions = [Visitor("route", host, -number) for number in range(1, 7)]
    for visitor in sessions:
        visitor.pod = visitor.visit(entrances[0])
    return sessions


def test_rendered_objects_can_be_applied_again_and_keep_the_secret(
    cluster: Cluster, tmp_path: Path
) -> None:
    """Argo CD works this way. These values also give the least rights, and the other objects."""
    create_restricted_namespace(cluster, "argo")
    controller = {
        "service": {"type": "NodePort", "nodePorts": {"http": 30080}},
        "persistence": {"enabled": True},
        "minAvailable": "50%",
        "ingressClassResource": {"enabled": True, "name": "argo"},
        "config": {"hsts-max-age": 31536000, "hsts": True},
    }
    values, objects = tmp_path / "values.yaml", tmp_path / "objects.yaml"

    def sync(tag: str) -> list[dict[str, str]]:
        wanted = controller | {"image": {"tag": tag}}
        values.write_text(yaml.safe_dump({"controller": wanted, "gateway": {"enabled": False}}))
        objects.write_text(cluster.helm("template", "argo", CHART, "-nargo", f"--values={values}"))
        cluster.kubectl("apply", "-f", str(objects))
        ControllerPods(cluster, "argo/argo-meshlb").run_jobs()
        return [secret_of(cluster, f"argo/{name}") for name in ("argo-meshlb", "argo-meshlb-ca")]

    def status_of_list(query: Mapping[str, str]) -> int:
        user = {"Impersonate-User": "system:serviceaccount:argo:argo-meshlb"}
        path = "/api/v1/namespaces/argo/configmaps"
        return cluster.request("GET", path, params=query, headers=user).status_code

    assert sync("first") == sync("second")
    keys = cluster.get("ConfigMap", "argo/argo-meshlb-controller")["data"]
    assert keys == {"hsts-max-age": "31536000", "hsts": "true"}
    assert rights(cluster, "argo:argo-meshlb", "argo") == INGRESS_RIGHTS
    assert rights(cluster, "argo:argo-meshlb-keygen", "argo") == {("create", "secrets")}
    assert status_of_list(config_map_kind("argo-meshlb-controller").query) == 200
    assert status_of_list(config_map_kind("another").query) == status_of_list({}) == 403
