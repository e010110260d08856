"""What the Helm chart renders.

tests/peers/kubernetes/test_ingress_controller.py installs it, and `make kubelet` runs its pods.
"""

import json
import os
import re
import shutil
import subprocess
import tomllib
from pathlib import Path
from typing import Any

import pytest
import yaml

from meshlb.config.certificates.issuer import new_authority
from meshlb.config.loader import parse
from tests.peers.harness.child import REPOSITORY
from tests.peers.harness.history import RELEASES, with_bytecode
from tests.peers.harness.kubernetes import PROGRAMS, Object, program

CHART = REPOSITORY / "docker/chart"

OWN_TEXTS = """
commonLabels: { a: own-1 }
imagePullSecrets: [{ name: own-2 }]
existingSecret: own-3
existingCaSecret: own-42
fullnameOverride: own-4
serviceAccount: { name: own-5, annotations: { a: own-6 } }
gateway:
  annotations: { a: own-7 }
  certificateRefs: [{ name: own-8 }]
  allowedRoutes: { kinds: [{ kind: own-9 }] }
controller:
  image: { repository: own-10, tag: own-11 }
  topologySpreadConstraints: [{ topologyKey: own-12 }]
  nodeSelector: { a: own-13 }
  tolerations: [{ key: own-14 }]
  affinity: { nodeAffinity: { a: own-15 } }
  priorityClassName: own-16
  persistence: { enabled: true, storageClassName: own-17, size: own-18 }
  ingressClass: own-19
  existingConfigMap: old/own-20
  service:
    annotations: { a: own-21 }
    labels: { b: own-22 }
    clusterIP: own-23
    externalIPs: [own-24]
    loadBalancerClass: own-25
    loadBalancerIP: own-26
    loadBalancerSourceRanges: [own-27]
  metrics:
    serviceMonitor:
      enabled: true
      additionalLabels: { b: own-28 }
      relabelings: [{ action: own-29 }]
      metricRelabelings: [{ action: own-30 }]
    prometheusRule: { enabled: true, additionalLabels: { b: own-31 }, rules: [{ alert: own-32 }] }
  annotations: { a: own-33 }
  labels: { b: own-34 }
  podAnnotations: { a: own-35 }
  podLabels: { b: own-36 }
  extraEnvs: [{ name: own-37 }]
  extraVolumes: [{ name: own-38 }]
  extraVolumeMounts: [{ name: own-39 }]
  publishService: { enabled: true, pathOverride: edge/own-40 }
  extraArgs: { default-ssl-certificate: edge/own-41 }
"""


def template(
    values: str, service_type: str = "LoadBalancer", chart: Path = CHART
) -> subprocess.CompletedProcess[str]:
    argv = [program("helm"), "template", "meshlb", str(chart), "--namespace=edge", "--values=-"]
    argv += ["--api-versions=gateway.networking.k8s.io/v1"]
    if service_type:
        argv.append(f"--set=controller.service.type={service_type}")
    return subprocess.run(argv, input=values, capture_output=True, text=True)


def render(
    values: str, service_type: str = "LoadBalancer", chart: Path = CHART
) -> dict[str, Object]:
    """Return the objects by kind and name."""
    done = template(values, service_type, chart)
    assert (done.returncode, done.stderr) == (0, "")
    objects = filter(None, yaml.safe_load_all(done.stdout))
    return {f"{each['kind']} {each['metadata']['name']}": each for each in objects}


def pod_of(objects: dict[str, Object], kind: str) -> Any:
    (owner,) = [each for each in objects.values() if each["kind"] == kind]
    return owner["spec"]["template"]


def pods_of_jobs(objects: dict[str, Object]) -> list[Any]:
    return [each["spec"]["template"]["spec"] for each in objects.values() if each["kind"] == "Job"]


def node_file(objects: dict[str, Object]) -> str:
    return str(pod_of(objects, "StatefulSet")["metadata"]["annotations"]["meshlb.io/node.toml"])


def test_the_generated_files_are_up_to_date(tmp_path: Path) -> None:
    program("helm")
    shutil.copytree(REPOSITORY / "docker", tmp_path / "docker")
    for name in ("docs", "meshlb"):
        (tmp_path / name).symlink_to(REPOSITORY / name)
    env = os.environ | {"PATH": f"{PROGRAMS}:{os.environ['PATH']}"}
    subprocess.run([tmp_path / "docker/manifests"], env=env, check=True)
    done = subprocess.run(["diff", "-ru", REPOSITORY / "docker", tmp_path / "docker"])
    assert done.returncode == 0, "run docker/manifests"


def test_helm_finds_no_fault_in_the_chart() -> None:
    subprocess.run([program("helm"), "lint", "--strict", CHART], check=True)


def test_the_chart_renders_the_same_each_time_and_has_no_secret() -> None:
    objects = render("")
    assert objects == render("")
    assert "Secret" not in {each["kind"] for each in objects.values()}


def test_each_text_in_the_values_reaches_the_objects() -> None:
    objects = render(OWN_TEXTS)
    found = set(re.findall(r"own-\d+", json.dumps(objects)))
    assert found == set(re.findall(r"own-\d+", OWN_TEXTS))
    assert not {"Job", "PriorityClass"} & {each["kind"] for each in objects.values()}
    (spread,) = objects["StatefulSet own-4"]["spec"]["template"]["spec"][
        "topologySpreadConstraints"
    ]
    assert spread["labelSelector"] == objects["StatefulSet own-4"]["spec"]["selector"]


def test_a_change_of_the_file_replaces_the_pods_and_one_of_the_config_map_does_not() -> None:
    def pod(values: str) -> Any:
        return render(values)["StatefulSet meshlb"]["spec"]["template"]

    usual = pod("")
    assert pod("controller: { allowSnippetAnnotations: true }") != usual
    assert pod("controller: { replicaCount: 5, config: { hsts: false } }") == usual


def test_a_change_of_the_file_changes_nothing_that_running_pods_read() -> None:
    usual = render("")
    faulty = render("controller: { extraToml: { node: wokers = 2 } }")
    assert usual.keys() == faulty.keys()
    assert [name for name in usual if usual[name] != faulty[name]] == ["StatefulSet meshlb"]


@pytest.mark.parametrize("values", ["", "controller: { priorityClassName: own }"])
def test_the_nodes_cannot_preempt_the_job_that_makes_their_secret(values: str) -> None:
    objects = render(values)
    priority = pod_of(objects, "StatefulSet")["spec"]["priorityClassName"]
    assert [job["priorityClassName"] for job in pods_of_jobs(objects)] == [priority] * 2


NOTHING = {"requests": {"cpu": "0", "memory": "0"}}


@pytest.mark.parametrize(
    ("values", "resources"),
    [
        ("", NOTHING),
        ("{ secretJob: null, controller: { resources: null } }", NOTHING),
        (
            "controller: { resources: { limits: { memory: 1Gi, hugepages-2Mi: 2Mi } } }",
            NOTHING | {"limits": {"memory": "1Gi"}},
        ),
        ("secretJob: { resources: { requests: { cpu: 10m } } }", {"requests": {"cpu": "10m"}}),
    ],
)
def test_the_job_requests_nothing_unless_told_to(values: str, resources: Object) -> None:
    jobs = pods_of_jobs(render(values))
    assert [each["resources"] for job in jobs for each in job["containers"]] == [resources] * 2


def test_the_manifest_without_the_chart_is_as_restricted_as_the_chart() -> None:
    def restrictions(pod: Any) -> list[Object]:
        return [each["securityContext"] for each in (pod["spec"], *pod["spec"]["containers"])]

    manifest = yaml.safe_load_all((REPOSITORY / "docker/kubernetes.yaml").read_text())
    plain = pod_of({each["kind"]: each for each in manifest}, "StatefulSet")
    assert restrictions(plain) == restrictions(pod_of(render(""), "StatefulSet"))


def test_further_lines_give_a_valid_file(tmp_path: Path) -> None:
    lines = {
        "node": "workers = 2",
        "kubernetes": "shared_hosts = false\n",
        "listeners": 'trusted_proxies = ["10.0.0.0/8"]\nproxy_protocol = true\n'
        'proxy_protocol_from = ["10.0.0.0/8"]',
        "tls": 'min_version = "1.3"',
        "tables": '[pool.own]\ndiscover = "k8s:shop/app:http"',
    }
    values = json.dumps({"controller": {"extraToml": lines, "terminationGracePeriodSeconds": 300}})
    text = node_file(render(values))
    file = tomllib.loads(text)
    assert (file["node"]["workers"], file["node"]["shutdown_timeout"]) == (2, "280s")
    assert (file["kubernetes"]["shared_hosts"], list(file["pool"])) == (False, ["own"])
    assert [each["proxy_protocol"] for each in file["listener"]] == [True] * 4
    assert [each.get("tls") for each in file["listener"]] == [None, {"min_version": "1.3"}] * 2
    for name in ("secret", "token"):
        (tmp_path / name).write_text("A" * 43 + "=")
    (tmp_path / "read-token").write_text("another")
    text = text.replace("${NODE_NAME}", "a").replace("${NODE_ADDRESS}", "127.0.0.1")
    authority = new_authority()
    (tmp_path / "issuer.pem").write_bytes(authority.chain + authority.key)
    settings = parse(re.sub("/run/secrets/meshlb(-ca)?/", "", text), directory=tmp_path)
    assert settings.admin.tls is not None
    assert not settings.admin.tls.allow_plain


@pytest.mark.parametrize("header", ["[admin.tls]", ' [ admin . "tls" ] # ours'])
def test_an_own_table_for_the_tls_of_the_admin_api_replaces_that_of_the_chart(header: str) -> None:
    lines = {"tables": f'{header}\ncert = "own.pem"\nkey = "own.key"'}
    file = tomllib.loads(node_file(render(json.dumps({"controller": {"extraToml": lines}}))))
    assert file["admin"]["tls"] == {"cert": "own.pem", "key": "own.key"}


@pytest.mark.parametrize(
    ("values", "made", "mounted"),
    [
        ("", ["keygen edge/meshlb", "make-ca edge/meshlb-ca"], ["meshlb", "meshlb-ca"]),
        ("existingSecret: own", ["make-ca edge/meshlb-ca"], ["own", "meshlb-ca"]),
        ("existingCaSecret: ca", ["keygen edge/meshlb"], ["meshlb", "ca"]),
        (
            "{ existingSecret: own, existingCaSecret: ca, rbac: { create: false } }",
            [],
            ["own", "ca"],
        ),
    ],
)
def test_a_job_makes_each_secret_that_the_values_do_not_name(
    values: str, made: list[str], mounted: list[str]
) -> None:
    objects = render(values)
    assert [" ".join(job["containers"][0]["args"][1::2]) for job in pods_of_jobs(objects)] == made
    volumes = pod_of(objects, "StatefulSet")["spec"]["volumes"]
    secrets = [each["secret"] for each in volumes if "secret" in each]
    assert secrets == [{"secretName": name, "defaultMode": 0o440} for name in mounted]


@pytest.mark.parametrize(
    "values",
    [
        "",
        "existingSecret: own",
        "controller: { service: { type: null } }",
        "controller: { existingConfigMap: old/old }",
        "controller: { ingressClassResource: { name: own } }",
        "controller: { publishService: { enabled: true } }",
    ],
)
def test_the_class_of_another_controller_needs_a_type_of_service(values: str) -> None:
    done = template(values, service_type="")
    assert (done.returncode, done.stdout) == (1, "")
    assert "--set controller.service.type=LoadBalancer" in done.stderr


@pytest.mark.parametrize("secret", ["", "own"])
@pytest.mark.parametrize(
    ("controller", "added_type"),
    [
        ({}, "LoadBalancer"),
        ({"ingressClassResource": {"enabled": True}}, ""),
        ({"service": {"type": "NodePort", "nodePorts": {"http": 30080}}}, ""),
        ({"service": {"type": "ClusterIP", "externalIPs": ["192.0.2.1"]}}, ""),
        ({"metrics": {"serviceMonitor": {"enabled": True}}}, "LoadBalancer"),
    ],
)
def test_each_service_of_0_10_0_stays_as_it_is(
    secret: str, controller: Object, added_type: str
) -> None:
    values = json.dumps({"existingSecret": secret, "controller": controller})
    released = render(values, "", with_bytecode(RELEASES["0.10.0"]) / "docker/chart")
    old, new = (
        [each for each in objects.values() if each["kind"] == "Service"]
        for objects in (released, render(values, added_type))
    )
    assert len(old) >= 2
    assert new == old


@pytest.mark.parametrize(
    ("node", "tables", "has_volumes", "is_accepted"),
    [
        ("", "[redis]", False, False),
        ("", '[webhook]\n  [ "redis" ] # sessions', False, False),
        ("# ephemeral = true", "[redis]\n# sessions = false", False, False),
        ("ephemeral = false", "[redis]", False, False),
        ("", "[redis]", True, True),
        ("workers = 2\nephemeral = true", "[redis]", False, True),
        ("", "[redis]\nsessions = false", False, True),
        ("", "# [redis]\n[pool.redis]", False, True),
    ],
)
def test_redis_data_needs_volumes_or_the_choice_to_lose_it(
    node: str, tables: str, has_volumes: bool, is_accepted: bool
) -> None:
    values = {
        "extraToml": {"node": node, "tables": tables},
        "persistence": {"enabled": has_volumes},
    }
    done = template(json.dumps({"controller": values}))
    assert (done.returncode == 0) == is_accepted, done.stderr
    assert is_accepted or "set controller.persistence.enabled" in done.stderr


@pytest.mark.parametrize(
    ("line", "is_accepted"),
    [
        ("", False),
        ('# proxy_protocol_from = ["10.0.0.0/8"]', False),
        ('proxy_protocol_from = ["10.0.0.0/8"]', True),
        ('#0.11: proxy_protocol_from = ["10.0.0.0/8"]', True),
    ],
)
def test_a_proxy_header_needs_its_senders_before_a_pod_is_replaced(
    line: str, is_accepted: bool
) -> None:
    values = {"extraToml": {"listeners": f"proxy_protocol = true\n{line}"}}
    done = template(json.dumps({"controller": values}))
    assert (done.returncode == 0) == is_accepted, done.stderr
    assert is_accepted or 'proxy_protocol_from = ["0.0.0.0/0", "::/0"]' in done.stderr


def test_the_monitor_leads_to_the_admin_port_and_the_rules_are_those_of_the_manual() -> None:
    metrics = {each: {"enabled": True} for each in ("serviceMonitor", "prometheusRule")}
    objects = render(json.dumps({"controller": {"metrics": metrics}}))
    monitor = objects["ServiceMonitor meshlb"]["spec"]
    (service,) = [
        each
        for each in objects.values()
        if monitor["selector"]["matchLabels"].items() <= each["metadata"]["labels"].items()
    ]
    (endpoint,) = monitor["endpoints"]
    assert service["spec"]["ports"] == [{"name": endpoint["port"], "port": 7900}]
    assert service["spec"]["selector"] == objects["Service meshlb"]["spec"]["selector"]
    assert service["metadata"]["labels"][monitor["jobLabel"]] == "meshlb"
    assert endpoint["authorization"]["credentials"] == {"name": "meshlb", "key": "read-token"}
    assert endpoint["scheme"] == "https"
    assert endpoint["tlsConfig"] == {"ca": {"secret": {"name": "meshlb-ca", "key": "ca.pem"}}}
    text = node_file(objects)
    assert 'role = "read", token_file = "/run/secrets/meshlb/read-token"' in text
    alerts = yaml.safe_load((REPOSITORY / "docs/monitoring/alerts.yml").read_text())
    assert objects["PrometheusRule meshlb"]["spec"] == alerts


@pytest.mark.parametrize(
    ("values", "words"),
    [
        ("controller: { hostNetwork: true }", "hostNetwork"),
        ("controller: { service: { type: Balancer } }", "LoadBalancer"),
        ("controller: { config: { a: b }, existingConfigMap: a/b }", "remove one"),
        ("controller: { preStopSeconds: 20 }", "raise it"),
        pytest.param(
            f"controller: {{ extraToml: {{ tables: {'a' * 200_000} }} }}", "shorten", id="long file"
        ),
        ("rbac: { create: false }", "set existingSecret"),
        ("{ rbac: { create: false }, existingSecret: own }", "and existingCaSecret"),
        ("controller: { image: { tag: 0.10.0 } }", "cannot make the CA"),
        (f"fullnameOverride: {'a' * 46}", "up to 45"),
        ("fullnameOverride: 'no'", "reads as text"),
    ],
)
def test_values_that_cannot_work_are_refused(values: str, words: str) -> None:
    done = template(values, service_type="" if "Balancer" in values else "LoadBalancer")
    assert done.returncode != 0
    assert words in done.stderr


def test_the_values_can_forbid_further_gateways() -> None:
    for values, count in (("", 16), ("gateway: { perNamespace: 0 }", 0)):
        assert f"gateways_per_namespace = {count} " in template(values).stdout
