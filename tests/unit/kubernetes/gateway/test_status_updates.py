"""Reading and writing objects of the Gateway API at a server that changes; the time is virtual."""

from pathlib import Path

import pytest
import trio

from meshlb.kubernetes.api import WATCH_S
from meshlb.kubernetes.gateway.objects import (
    Fault,
    GatewayFindings,
    ObjectId,
    RouteFindings,
    RouteParent,
)
from meshlb.kubernetes.gateway.status import ENTRIES_MAX, MESSAGE_CHARACTERS_MAX
from meshlb.kubernetes.ingresses import IngressFindings
from meshlb.kubernetes.kinds import CA_CONFIG_MAPS, HTTP_ROUTES, Name
from meshlb.kubernetes.mirror import NOT_FOUND_S_MIN, POLL_EVERY_S
from tests.unit.kubernetes.api_server import NAME, OWN, PLACES, GatewayServer, is_ready

pytestmark = pytest.mark.usefixtures("no_threads")

FOREIGN = {"controllerName": "other.test/x", "parentRef": {"name": "theirs"}, "conditions": []}


@pytest.fixture
def server(tmp_path: Path) -> GatewayServer:
    return GatewayServer(tmp_path)


@pytest.mark.parametrize("code", [403, 404])
async def test_a_node_does_without_the_gateway_api_until_it_appears(
    autojump_clock, server, code: int
) -> None:
    server.refused = {"/gateway.": code}
    async with server.node() as mirror:
        assert await is_ready(mirror, PLACES)
        await trio.sleep(WATCH_S + 1)
        assert (mirror.fault, mirror.missing_rights) == ("", "")
        assert len(server.times("/v1/httproutes")) == 2
        server.refused = {}
        await trio.sleep(POLL_EVERY_S + 1)
        assert mirror.get(HTTP_ROUTES, NAME)


async def test_a_missing_right_is_named_if_there_are_gateways(autojump_clock, server) -> None:
    server.put("gateways")
    server.refused = {"referencegrants": 403, "grpcroutes": 404}
    async with server.node() as mirror:
        assert await is_ready(mirror, PLACES)
        assert mirror.missing_rights.startswith("cannot list referencegrants")
        assert "grpcroutes" not in mirror.missing_rights


@pytest.mark.parametrize(
    ("refused", "stays"),
    [({"httproutes": 403}, True), ({"": 404}, True), ({"httproutes": 404}, False)],
)
async def test_objects_go_only_with_their_definition(
    autojump_clock, server, refused, stays: bool
) -> None:
    async with server.node() as mirror:
        await trio.sleep(1)
        server.refused = refused
        for each in server.watches.values():
            each.close()
        await trio.sleep(NOT_FOUND_S_MIN - 1)
        assert mirror.get(HTTP_ROUTES, NAME)
        await trio.sleep(NOT_FOUND_S_MIN)
        assert (bool(mirror.get(HTTP_ROUTES, NAME)), bool(mirror.fault)) == (stays, stays)


async def test_only_a_node_that_did_without_a_kind_starts_while_its_list_fails(
    autojump_clock, server
) -> None:
    server.refused = {"httproutes": 500}
    async with server.node() as mirror:
        assert not await is_ready(mirror, PLACES)
    for server.refused in ({"/gateway.": 404}, {"": 500}):
        async with server.node(saves=True) as mirror:
            assert await is_ready(mirror, PLACES)


async def test_config_maps_are_read_once_there_is_a_tls_policy(autojump_clock, server) -> None:
    server.put("configmaps", data={"ca.crt": "kept", "other": "not kept"})
    async with server.node() as mirror:
        await trio.sleep(1)
        assert not server.times("configmaps")
        server.put("backendtlspolicies")
        await trio.sleep(1)
        assert mirror.get(CA_CONFIG_MAPS, NAME) == {"ca.crt": "kept"}


async def test_a_status_is_written_once_also_in_an_older_version_of_the_api(
    autojump_clock, server
) -> None:
    server.refused = {"gateway.networking.k8s.io/v1/": 404}
    for _ in range(2):
        async with server.node() as mirror:
            await server.translate(mirror)
    assert (len(server.parents), len(server.times("/status"))) == (1, 1)


async def test_an_entry_that_another_controller_adds_during_a_write_stays(
    autojump_clock, server
) -> None:
    def admit(status: dict) -> dict:
        if not server.parents:
            server.put("httproutes", status={"parents": [FOREIGN]})
        return status

    server.admit = admit
    async with server.node() as mirror:
        await server.translate(mirror)
    assert [each["controllerName"] for each in server.parents] == ["other.test/x", OWN]


async def test_a_full_list_of_parents_is_left_alone(autojump_clock, server) -> None:
    server.put("httproutes", status={"parents": [FOREIGN] * ENTRIES_MAX["parents"]})
    async with server.node() as mirror:
        await server.translate(mirror)
    assert not server.times("/status")


async def test_conditions_follow_the_translation_and_keep_their_time(
    autojump_clock, server
) -> None:
    fault = Fault("UnsupportedValue", "x" * 99_999)
    async with server.node() as mirror:
        await server.translate(mirror, reference_fault=fault, rules_fault=fault)
        conditions = server.parents[0]["conditions"]
        assert len(conditions[2]["message"]) == MESSAGE_CHARACTERS_MAX
        conditions.append({"type": "other.test/Seen", "observedGeneration": 1})
        for each in conditions:
            each["lastTransitionTime"] = "old"
        server.put("httproutes", generation=2)
        await trio.sleep(5)
        assert len(server.times("/status")) == 1
        await server.translate(mirror)
    assert [
        (each["type"], each["observedGeneration"], each["lastTransitionTime"] == "old")
        for each in server.parents[0]["conditions"]
    ] == [("Accepted", 2, True), ("ResolvedRefs", 2, False), ("other.test/Seen", 1, True)]


@pytest.mark.parametrize(
    ("controller", "admit", "writes"),
    [
        (OWN, lambda status: status | {"supportedFeatures": None}, 1),
        (OWN, lambda status: None if status["supportedFeatures"] else status, 2),
        ("other.test/x", None, 0),
    ],
)
async def test_a_server_that_drops_or_refuses_features_causes_no_loop(
    autojump_clock, server, controller, admit, writes
) -> None:
    server.put("gatewayclasses", spec={"controllerName": controller})
    server.admit = admit
    async with server.node():
        await trio.sleep(100)
    assert len(server.times("/status")) == writes
    assert ("conditions" in server.objects["gatewayclasses"]["status"]) == bool(writes)


async def test_writes_slow_down_if_somebody_keeps_undoing_them(autojump_clock, server) -> None:
    async with server.node() as mirror:
        await server.translate(mirror)
        for _ in range(400):
            server.put("httproutes", status={"parents": ["of another form"]})
            await trio.sleep(0.3)
    assert 3 < len(server.times("/status")) < 12


@pytest.mark.parametrize("refused", ["httproutes", "grpcroutes"])
async def test_a_refused_status_blocks_no_other(autojump_clock, server, refused: str) -> None:
    server.put("grpcroutes")
    server.refused = {f"{refused}/app/status": 403}
    async with server.node() as mirror:
        await trio.sleep(1)
        parent = RouteParent({"name": "ours"}, Name("shop", "ours"))
        route = RouteFindings(mirror.get(HTTP_ROUTES, NAME), (parent,))
        routes = {ObjectId(kind, NAME): route for kind in ("HTTPRoute", "GRPCRoute")}
        found = server.reports.applied_findings = GatewayFindings(routes=routes)
        server.findings = IngressFindings(gateway=found)
        await trio.sleep(40)
        assert [plural for plural, each in server.objects.items() if not each["status"]] == [
            refused
        ]
        server.refused = {}
        await trio.sleep(300)
