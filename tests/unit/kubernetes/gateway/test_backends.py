"""Where a rule sends its requests, and which `sessionPersistence` applies there."""

import json
import pickle
from contextlib import closing
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from meshlb.config.schema import RouteSettings
from meshlb.config.values.pool_weights import PoolWeights
from meshlb.kubernetes.api import Object
from meshlb.kubernetes.gateway.backends import REFERENCE_WEIGHT_MAX, REFERENCES_MAX, backends_of
from meshlb.kubernetes.gateway.objects import GROUP, Lookup, ObjectId, RuleBackends
from meshlb.kubernetes.gateway.persistence import ANNOTATION, ANNOTATION_CHARACTERS_MAX
from meshlb.kubernetes.hosts import HostTranslator
from meshlb.kubernetes.kinds import SERVICES, Name
from meshlb.kubernetes.secret_files import SecretFiles
from tests.unit.upstream.discovery.resolvers import DiscoveredPool


def service(protocol: str = "http", external: str = "") -> Object:
    ports = [{"name": "http", "port": 80, "appProtocol": protocol}]
    spec = {"type": "ExternalName", "externalName": external} if external else {"ports": ports}
    return SERVICES.trim({"metadata": {"name": "any", "uid": "1"}, "spec": spec})


def policy(target: str, created: str, **spec: object) -> Object:
    targets = [{"kind": "Service", "name": target}]
    return {"created": created, "spec": {"targetRefs": targets, **spec}}


GRANT = {
    "from": [{"group": GROUP, "kind": "HTTPRoute", "namespace": "shop"}],
    "to": [{"kind": "Service", "name": "open"}],
}
OBJECTS = {
    ("Service", "shop"): {
        **{f"v{number}": service() for number in range(REFERENCES_MAX)},
        **{name: service(f"kubernetes.io/{name}") for name in ("h2c", "ws", "wss", "raw")},
        **{name: service() for name in ("kept", "other")},
        "far": service(external="shop.example"),
        "near": service(external="localhost"),
        "near-ip": service(external="127.0.0.1"),
    },
    ("Service", "bank"): {"open": service(), "closed": service()},
    ("ReferenceGrant", "bank"): {"grant": {"spec": GRANT}},
    ("XBackendTrafficPolicy", "shop/kept"): {
        "budget": policy("kept", "0", retryConstraint={}),
        "first": policy("kept", "1", sessionPersistence={"sessionName": "first"}),
        "second": policy("kept", "2", sessionPersistence={"sessionName": "second"}),
    },
    ("XBackendTrafficPolicy", "shop/other"): {
        "third": policy("other", "3", sessionPersistence={"sessionName": "third"}),
    },
}


def ref(name: str, **more: object) -> Object:
    return {"name": name, "port": 80, **more}


def translated(
    *refs: Object, kind: str = "HTTPRoute", annotation: str | None = None, **rule: object
) -> RuleBackends:
    kept = {
        "spec": {"rules": [{"backendRefs": list(refs), **rule}]},
        "annotations": {} if annotation is None else {ANNOTATION: annotation},
    }
    hosts = HostTranslator(SecretFiles(Path("/nonexistent")), own_ports=[9000])
    return backends_of(ObjectId(kind, Name("shop", "r")), kept, 0, Lookup(OBJECTS), hosts)


@pytest.mark.parametrize(
    ("reference", "reason"),
    [
        (ref("missing"), "BackendNotFound"),
        (ref("v1", port=81), "BackendNotFound"),
        ({"name": "v1"}, "BackendNotFound"),
        (ref("v1", kind="Bucket"), "InvalidKind"),
        (ref("v1", group="example.com"), "InvalidKind"),
        (ref("closed", namespace="bank"), "RefNotPermitted"),
        (ref("missing", namespace="bank"), "RefNotPermitted"),
        (ref("raw"), "UnsupportedProtocol"),
        (ref("near"), "BackendNotFound"),
        (ref("near-ip"), "BackendNotFound"),
        (ref("far", port=9000), "BackendNotFound"),
        (ref("far", port=70_000), "BackendNotFound"),
    ],
)
def test_an_invalid_reference_is_refused_with_its_share(reference: Object, reason: str) -> None:
    alone = translated(reference)
    assert alone.reference_fault is not None
    assert (alone.target, alone.reference_fault.reason) == ({"refuse": 500}, reason)
    assert translated(reference, kind="GRPCRoute").target == {"refuse": 503}
    shared = translated(reference, ref("v1", weight=2), ref("v1"))
    assert dict(shared.target["split"]) == {"shop_v1_80": 3, "shop_unresolved": 1}


def test_a_split_has_the_limits_of_the_api_and_reaches_workers_unchanged() -> None:
    most = [ref(f"v{number}", weight=REFERENCE_WEIGHT_MAX) for number in range(REFERENCES_MAX)]
    target = translated(*most).target
    route = pickle.loads(pickle.dumps(RouteSettings.model_validate(target)))
    assert PoolWeights(target["split"]) != route.split == target["split"]
    assert translated(*most, ref("v1")).refusal
    assert translated(ref("v1", weight=REFERENCE_WEIGHT_MAX + 1)).refusal
    assert translated(ref("v1", weight=-1)).refusal


def test_a_rule_without_weights_answers_500() -> None:
    assert translated().target == translated(ref("v1", weight=0)).target == {"refuse": 500}


def test_the_protocol_follows_the_port_and_the_kind_of_route() -> None:
    pools = translated(ref("h2c"), ref("ws"), ref("wss")).pools
    assert list(pools) == ["shop_h2c_80_h2", "shop_ws_80", "shop_wss_80_tls"]
    assert list(translated(ref("v1"), kind="GRPCRoute").pools) == ["shop_v1_80_h2"]


def test_a_route_decides_nothing_about_the_pool_of_another_namespace() -> None:
    ((name, pool),) = translated(ref("open", namespace="bank")).pools.items()
    assert str(pool.discover) == "k8s:bank/open:80"
    assert name != "bank_open_80"


def test_the_rule_outranks_the_annotation_and_that_the_oldest_policy() -> None:
    def cookies(backends: RuleBackends) -> list[str]:
        return [pool.sticky[0].key_name for pool in backends.pools.values()]

    by_policy = translated(ref("other"), ref("kept"), ref("v1"))
    assert cookies(by_policy) == ["first"] * 3
    refused = {p.id.name.name: p.refusal.reason for p in by_policy.policies if p.refusal}
    assert refused == {"budget": "Invalid", "second": "Conflicted"}
    assert cookies(translated(ref("kept"), annotation="cookie")) == ["MESHLB"]
    own = {"sessionName": "own"}
    assert cookies(translated(ref("kept"), annotation="cookie", sessionPersistence=own)) == ["own"]


@pytest.mark.parametrize(
    ("older", "newer"),
    [
        ({"type": "Header", "sessionName": "X-Id"}, {"header": {"name": "x-id"}}),
        (
            {"sessionName": "id", "cookieConfig": {"lifetimeType": "Permanent"}},
            {"type": "Cookie", "cookie": {"name": "id", "path": "/", "lifetimeType": "Permanent"}},
        ),
    ],
)
def test_both_forms_and_the_annotation_mean_the_same(older: Object, newer: Object) -> None:
    timeout = {"absoluteTimeout": "1h30m"}
    wanted = translated(ref("v1"), sessionPersistence=older | timeout)
    assert [pool.sticky[0].max_age_s for pool in wanted.pools.values()] == [5_400]
    assert translated(ref("v1"), sessionPersistence=newer | timeout) == wanted
    assert translated(ref("v1"), annotation=json.dumps(newer | timeout)) == wanted


@pytest.mark.parametrize("header", ["X-Id", "Mcp-Session-Id"])
async def test_a_header_value_keeps_its_session_key_when_a_timeout_changes(header: str) -> None:
    keys = set()
    with closing((scene := DiscoveredPool()).reactor):
        for timeout in ("8h", "9h"):
            asked = {"header": {"name": header}, "absoluteTimeout": timeout}
            ((name, wanted),) = translated(ref("v1"), sessionPersistence=asked).pools.items()
            pool = scene.make(kind=type(wanted), name=name, **dict(wanted))
            keys.add(pool.chooser.hasher.hash(pool.rules[-1], b"anna"))
            assert name in dict(pool.rules[-1].related_pools), "expected to find pins of 0.9.1"
    assert len(keys) == 1


def test_the_session_id_of_mcp_is_left_to_the_pods() -> None:
    asked = {"header": {"name": "Mcp-Session-Id"}}
    (pool,) = translated(ref("v1"), sessionPersistence=asked).pools.values()
    assert [rule.by for rule in pool.sticky] == ["header"]


@pytest.mark.parametrize(
    "annotation",
    [
        "yes",
        "[" * ANNOTATION_CHARACTERS_MAX,
        "{}" + " " * ANNOTATION_CHARACTERS_MAX,
        '{"type": "URL"}',
        '{"type": "Cookie", "header": {"name": "a"}}',
        '{"cookie": {"domain": "a.example"}}',
        '{"cookie": {"lifetimeType": "Permanent"}}',
        '{"cookie": {"path": "/; Domain=a.example"}}',
        '{"cookie": {"name": "__Host-a", "path": "/a"}}',
        '{"sessionName": "a=b"}',
        '{"header": {"name": "a\\r\\nb"}}',
        '{"header": {"name": "Content-Length"}}',
        '{"absoluteTimeout": "1d"}',
    ],
    ids=lambda text: text[:40],
)
def test_invalid_session_persistence_refuses_the_rule(annotation: str) -> None:
    refused = translated(ref("v1"), annotation=annotation).refusal
    assert refused is not None
    assert refused.message.startswith(ANNOTATION)


TEXTS = st.sampled_from(["Header", "Permanent", "0s", "1ms", "99999h", "61m1s"]) | st.text()
PARTS = st.dictionaries(st.sampled_from(["name", "path", "lifetimeType"]), TEXTS | st.none())
FIELDS = ["type", "sessionName", "absoluteTimeout", "idleTimeout", "cookie", "header"]


@settings(max_examples=200, deadline=None)
@given(st.dictionaries(st.sampled_from(FIELDS), TEXTS | PARTS, max_size=3))
def test_any_session_persistence_is_applied_or_refused(asked: Object) -> None:
    made = translated(ref("v1"), sessionPersistence=asked)
    assert made.refusal or next(iter(made.pools.values())).sticky
