"""Which listeners of a Gateway are served, and at which ports of the nodes."""

from collections.abc import Callable
from pathlib import Path

import pytest

from meshlb.config.schema import KubernetesSettings
from meshlb.kubernetes.gateway.listeners import GATEWAY_PORTS_MAX, gateways_of
from meshlb.kubernetes.gateway.objects import Gateway, Lookup
from meshlb.kubernetes.gateway.services import (
    COOLING_PORTS_MAX,
    PORT_COOLDOWN_S,
    PortChooser,
    _service_from_template,
    service_name,
)
from meshlb.kubernetes.kinds import Name
from meshlb.kubernetes.secret_files import SecretFiles

Read = Callable[..., dict[str, Gateway]]
HTTP = {"name": "http", "protocol": "HTTP", "port": 80}
HTTPS = {"name": "https", "protocol": "HTTPS", "port": 443}
SETTINGS = KubernetesSettings(
    gateway_controller="a.test/b",
    gateway="shop/shared",
    gateway_service="lb/front",
    gateways_per_namespace=2,
)


@pytest.fixture
def read(tmp_path: Path) -> Read:
    """Return a function that reads Gateways, oldest first; `targets` are their Services' ports."""

    def read(targets: dict[str, int] | None = None, **specs: dict) -> dict[str, Gateway]:
        usual = {"gatewayClassName": "ours", "listeners": [HTTP]}
        objects = {
            ("GatewayClass", ""): {
                "ours": {"spec": {"controllerName": "a.test/b"}},
                "other": {"spec": {"controllerName": "a.test/c"}},
            },
            ("Gateway", "shop"): {
                name: {"uid": name, "created": str(age), "spec": usual | spec}
                for age, (name, spec) in enumerate(specs.items())
            },
            ("Secret", "shop"): {"broken": {"tls.crt": "AAAA", "tls.key": "AAAA"}},
            ("Service", "lb"): {
                service_name(Name("lb", "front"), Name("shop", name), name).name: {
                    "gateway": f"shop/{name}",
                    "targets": {"80": port},
                    "cluster_ip": "10.0.0.1",
                }
                for name, port in (targets or {}).items()
            },
        }
        found = gateways_of("shop", Lookup(objects), SecretFiles(tmp_path), SETTINGS)
        return {name.name: each for name, each in found.items()}

    return read


@pytest.mark.parametrize(
    ("spec", "reason"),
    [
        ({"addresses": [{"value": "10.0.0.9"}]}, "UnsupportedAddress"),
        ({"infrastructure": {"annotations": {"internal": "true"}}}, "InvalidParameters"),
        ({"tls": {"backend": {"clientCertificateRef": {"name": "a"}}}}, "Invalid"),
        ({"allowedListeners": {"namespaces": {"from": "All"}}}, "Invalid"),
        ({"tls": {"frontend": {"default": {}}}, "listeners": [HTTPS]}, "ListenersNotValid"),
        ({"listeners": []}, "ListenersNotValid"),
    ],
)
def test_a_gateway_that_asks_for_something_unsupported_serves_nothing(read, spec, reason) -> None:
    made = read({"a": 20_000}, a=spec)["a"]
    assert made.faults["Accepted"].reason == reason
    assert not made.target_ports
    assert all(each.scope is None for each in made.listeners)


def test_values_that_ask_for_nothing_are_accepted_and_other_classes_ignored(read: Read) -> None:
    spec = {
        "allowedListeners": {"namespaces": {"from": "None"}},
        "addresses": [{"type": "IPAddress"}],
    }
    (made,) = read({"a": 20_000}, a=spec, b={"gatewayClassName": "other"}).values()
    assert (made.faults, made.addresses, made.target_ports) == ({}, ("10.0.0.1",), {80: 20_000})


@pytest.mark.parametrize(
    ("listeners", "reason"),
    [
        ([HTTP | {"protocol": "TCP"}], "UnsupportedProtocol"),
        ([HTTP | {"hostname": "a b"}], "UnsupportedValue"),
        ([HTTP | {"port": 0}], "PortUnavailable"),
        ([HTTP, HTTP], "HostnameConflict"),
        ([HTTP, HTTPS | {"port": 80}], "ProtocolConflict"),
        ([HTTPS | {"tls": {"mode": "Passthrough"}}], "UnsupportedValue"),
        ([HTTPS | {"tls": {"options": {"a": "b"}}}], "UnsupportedValue"),
        ([HTTPS], "InvalidCertificateRef"),
        ([HTTPS | {"tls": {"certificateRefs": [{"name": "broken"}]}}], "InvalidCertificateRef"),
        ([HTTPS | {"tls": {"certificateRefs": [{"namespace": "b"}]}}], "RefNotPermitted"),
    ],
)
def test_a_faulty_listener_is_not_served_but_the_others_are(read, listeners, reason) -> None:
    good, *faulty = read(a={"listeners": [HTTP | {"port": 81}, *listeners]})["a"].listeners
    assert good.scope
    for each in faulty:
        assert each.scope is None
        assert {fault.reason for fault in each.faults.values()} >= {reason, "Invalid"}


@pytest.mark.parametrize(("name", "count"), [("a", GATEWAY_PORTS_MAX), ("shared", 1)])
def test_ports_beyond_the_limit_are_refused(read: Read, name: str, count: int) -> None:
    spec = {"listeners": [HTTP | {"port": 80 + number} for number in range(count + 1)]}
    refused = ["Accepted" in each.faults for each in read(**{name: spec})[name].listeners]
    assert refused == [False] * count + [True]


def test_at_the_limit_gateways_with_an_address_come_first_and_then_the_oldest(read: Read) -> None:
    found = read({"c": 20_000}, shared={}, a={}, b={}, c={})
    assert [name for name, each in found.items() if "Accepted" in each.faults] == ["b"]


def test_a_port_to_which_two_services_lead_serves_neither_gateway(read: Read) -> None:
    found = read({"a": 20_000, "b": 20_000}, a={}, b={})
    assert [each.target_ports for each in found.values()] == [{80: None}] * 2


def test_a_port_rests_before_another_namespace_gets_it() -> None:
    chooser = PortChooser(range(2_000, 2_002))
    chooser.release(2_000, "shop", now=0)
    assert chooser.choose("", "blog", {2_001}, now=PORT_COOLDOWN_S - 1) is None
    assert chooser.choose("", "blog", {2_001}, now=PORT_COOLDOWN_S) == 2_000


def test_a_namespace_that_keeps_replacing_gateways_leaves_ports_for_others() -> None:
    chooser, used = PortChooser(range(2_000, 3_000)), set()
    for number in range(2 * COOLING_PORTS_MAX):
        used.add(port := chooser.choose(str(number), "shop", (), now=0))
        chooser.release(port, "shop", now=0)
    assert len(used) == COOLING_PORTS_MAX


def test_a_gateways_service_does_not_get_the_address_that_kube_vip_gave_the_template() -> None:
    names = "loadbalancerIPs", "loadbalancerHostname", "requestedIP", "hwaddr", "vipHost"
    annotations = {f"kube-vip.io/{name}": "x" for name in (*names, "serviceInterface")}
    metadata = {"namespace": "meshlb", "name": "meshlb", "uid": "1", "annotations": annotations}
    gateway = Gateway({"uid": "2", "spec": {"gatewayClassName": "meshlb"}})
    copy = _service_from_template({"metadata": metadata, "spec": {}}, Name("a", "b"), gateway, {})
    copied = copy["metadata"]["annotations"].keys() & annotations
    assert copied == {"kube-vip.io/serviceInterface"}
