from typing import Any, cast

import click
import httpx
import pytest
import trio
from trio.testing import MockClock

from meshlb.cli.client import AdminClient
from meshlb.cli.drill.nodes import (
    CONCURRENT_LOOKUPS,
    DrillNode,
    DrillNodes,
    TemporaryOverride,
    listener_url,
    parse_urls,
    site_url,
    with_path,
)
from meshlb.cli.drill.options import DrillOptions
from meshlb.cli.drill.preparation import untested_nodes_warning
from meshlb.cli.drill.timeline import TimelineRecorder
from meshlb.cli.exit_codes import NodeRefusedError
from meshlb.model import BackendState
from meshlb.monitoring.decoded_views import decode
from meshlb.testbed.judgement import Outages, ReportedPin
from meshlb.views import BackendView, StatusView
from tests.fakes.node import FakeNode

UNREACHABLE = "127.0.0.1:1"


async def test_pins_are_collected_from_every_reachable_node(admin: str) -> None:
    client = AdminClient(admin, token=None)
    gone = AdminClient(UNREACHABLE, token=None)
    nodes = DrillNodes([client, gone, client], ["app"], Outages(), TimelineRecorder(0.0))
    assert await nodes.look_up_pins("alice") == [ReportedPin("s1", epoch=1)] * 2
    assert await nodes.look_up_pins("nobody") == []


async def test_pins_are_unknown_if_no_node_is_reachable() -> None:
    gone = AdminClient(UNREACHABLE, token=None)
    assert (
        await DrillNodes([gone], ["app"], Outages(), TimelineRecorder(0.0)).look_up_pins("alice")
        is None
    )


async def test_a_node_that_returns_during_a_look_up_has_not_said_that_the_pin_is_gone(admin: str):
    class Late(AdminClient):
        def send(self, *arguments: Any, **params: Any) -> Any:
            returning.is_responding = True
            return super().send(*arguments, **params)

    clients = [AdminClient(admin, token=None), Late(UNREACHABLE, token=None)]
    nodes = DrillNodes(clients, ["app"], Outages(), TimelineRecorder(0.0))
    returning = await nodes.responding_node()
    returning.is_responding = False
    assert await nodes.look_up_pins("alice") is None


async def test_sessions_do_not_queue_up_for_a_node_that_has_stopped_answering() -> None:
    asked = []

    class Frozen(AdminClient):
        def send(self, *arguments: Any, **params: Any) -> Any:
            asked.append(params["key"])
            raise NodeRefusedError("lb-1: no answer within 3 s")

    nodes = DrillNodes([Frozen(UNREACHABLE, token=None)], ["app"], Outages(), TimelineRecorder(0.0))
    async with trio.open_nursery() as nursery:
        for number in range(50):
            nursery.start_soon(nodes.look_up_pins, f"session-{number}")
    assert 0 < len(asked) <= CONCURRENT_LOOKUPS


async def test_backend_states_from_the_nodes_are_recorded_as_outages(
    admin: str, node: FakeNode
) -> None:
    node.states["s1"] = BackendState.DOWN
    outages = Outages()
    gone = AdminClient(UNREACHABLE, token=None)
    client = AdminClient(admin, token=None)
    nodes = DrillNodes([gone, client], ["app"], outages, TimelineRecorder(0.0))
    assert (await nodes.responding_node()).address == admin
    assert outages.cause("s1", 0.0, 1e12) == "down"
    assert outages.cause("s2", 0.0, 1e12) == ""


# The override ------------------------------------------------------------------------------


class FakeNodes:
    """Two backends, and one node that can be away."""

    pool = "app"

    def __init__(self) -> None:
        self.said: list[str] = []
        self.overrides = 0
        self.back_at = 0.0
        """Until then the node does not answer."""

    async def responding_node(self) -> DrillNode:
        if trio.current_time() < self.back_at:
            raise NodeRefusedError("lb-1: cannot be reached")
        return cast("DrillNode", None)

    async def backends(self, node: DrillNode) -> dict[str, Any]:
        order = {"at": f"2026-01-02T03:04:{self.overrides:02}"}
        return dict.fromkeys(("s1", "s2"), decode(BackendView, {"state": "up", "order": order}))

    async def register_override(self, *order: object, is_over: bool) -> None:
        self.signed = (*order[1:], is_over)

    async def set_state(self, node: DrillNode, backend: str, state: str) -> None:
        self.overrides += 1
        self.said.append(f"{backend}: {state}")


@pytest.fixture
def nodes() -> FakeNodes:
    return FakeNodes()


@pytest.fixture
def override(nodes: FakeNodes) -> TemporaryOverride:
    return TemporaryOverride(cast("DrillNodes", nodes), "s1", "draining")


async def test_a_drill_with_a_read_token_has_nothing_to_undo(autojump_clock: MockClock) -> None:
    class ReadOnlyNodes(FakeNodes):
        async def set_state(self, node: DrillNode, backend: str, state: str) -> None:
            raise NodeRefusedError("use another token", code="role_needed")

    override = TemporaryOverride(cast("DrillNodes", ReadOnlyNodes()), "s1", "draining")
    with pytest.raises(NodeRefusedError, match="another token"):
        await override.hold(1)
    assert override.problem == ""


@pytest.mark.parametrize("away_s", [0, 30])
async def test_a_cancelled_drill_reverts_its_override_once_a_node_answers(
    nodes: FakeNodes, override: TemporaryOverride, autojump_clock: MockClock, away_s: float
) -> None:
    with trio.move_on_after(5):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(override.hold, 3600)
            await trio.sleep(1)
            nodes.back_at = trio.current_time() + away_s
    assert nodes.said == ["s1: draining", "s1: up"]
    assert override.problem == ""


async def test_an_override_that_cannot_be_reverted_is_reported_with_the_remedy(
    nodes: FakeNodes, override: TemporaryOverride, autojump_clock: MockClock
) -> None:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(override.hold, 10)
        await trio.sleep(1)
        nodes.back_at = trio.current_time() + 3600
    assert "lb-1: cannot be reached; run `meshlb ready s1 --pool app`" in override.problem
    assert nodes.signed == ("s1", "2026-01-02T03:04:01", True)


async def test_a_later_override_by_another_operator_is_not_reverted(
    nodes: FakeNodes, override: TemporaryOverride, autojump_clock: MockClock
) -> None:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(override.hold, 10)
        await trio.sleep(1)
        nodes.overrides += 1
    assert nodes.said == ["s1: draining"]


async def test_a_backend_that_is_removed_during_the_drill_is_reported(
    autojump_clock: MockClock,
) -> None:
    class ShrinkingNodes(FakeNodes):
        async def backends(self, node: DrillNode) -> dict[str, Any]:
            return await super().backends(node) if trio.current_time() < removed_at else {}

    removed_at = trio.current_time() + 1
    override = TemporaryOverride(cast("DrillNodes", ShrinkingNodes()), "s1", "draining")
    await override.hold(10)
    assert "the pool 'app' no longer has the backend 's1'" in override.problem


# Where clients reach the nodes -------------------------------------------------------------


def test_a_url_without_a_scheme_defaults_to_http() -> None:
    assert parse_urls(["10.0.0.1:80", "https://lb-2/ping"]) == [
        httpx.URL("http://10.0.0.1:80"),
        httpx.URL("https://lb-2/ping"),
    ]


@pytest.mark.parametrize("text", ["ftp://x", "http://", "http://x:port"])
def test_an_invalid_url_is_a_usage_error(text: str) -> None:
    with pytest.raises(click.UsageError):
        parse_urls([text])


@pytest.mark.parametrize(
    ("bound", "admin", "url"),
    [
        ("10.0.0.1:8080", "http://10.0.0.1:7900", "http://10.0.0.1:8080"),
        ("0.0.0.0:8080", "http://10.0.0.1:7900", "http://10.0.0.1:8080"),
        ("[::]:8080", "lb-1:7900", "http://lb-1:8080"),
        ("0.0.0.0:8080", "unix:/run/meshlb.sock", "http://127.0.0.1:8080"),
    ],
)
def test_the_listener_url_is_derived_from_the_nodes_status(
    bound: str, admin: str, url: str
) -> None:
    status = decode(StatusView, {"node": "lb-1", "listeners": {"web": bound}})
    assert listener_url(status, admin) == httpx.URL(url)


def test_several_listeners_require_the_url_option() -> None:
    listeners = {"web": "10.0.0.1:80", "api": "10.0.0.1:81"}
    with pytest.raises(click.UsageError, match=r"--url; .* web at 10.0.0.1:80, api at 10.0.0.1:81"):
        listener_url(decode(StatusView, {"node": "lb-1", "listeners": listeners}), "lb-1:7900")


def test_the_path_option_applies_only_to_urls_without_a_path() -> None:
    urls = parse_urls(["10.0.0.1:80", "https://lb-2/ping"])
    assert list(map(str, with_path(urls, "/api/x?a=1"))) == [
        "http://10.0.0.1/api/x?a=1",
        "https://lb-2/ping",
    ]
    assert with_path(urls, "") == urls
    assert with_path(urls[:1], "//other")[0].host == "10.0.0.1"
    with pytest.raises(click.UsageError):
        with_path(urls, "api")


def test_the_site_url_takes_the_given_host_and_path() -> None:
    (url,) = parse_urls(["http://10.0.0.1:8080/a?b"])
    assert site_url(url, "", "") == "http://10.0.0.1:8080/a?b"
    assert site_url(url, "shop.example", "") == "http://shop.example:8080/a?b"
    assert site_url(url, "shop.example:80", "/chat") == "http://shop.example:80/chat"


@pytest.mark.parametrize(("witnesses", "is_warned"), [([], True), (["c"], False)])
def test_a_witness_is_not_an_untested_node(witnesses: list[str], is_warned: bool) -> None:
    class ThreeMembers(AdminClient):
        def send(self, *arguments: Any, **params: Any) -> Any:
            members = [{"name": name, "state": "alive"} for name in "abc"]
            return {"witnesses": witnesses} if "/v1/status" in arguments else {"members": members}

    options = DrillOptions(urls=parse_urls(["192.0.2.1", "192.0.2.2"]))
    warning = untested_nodes_warning(ThreeMembers(UNREACHABLE, token=None), options)
    assert bool(warning) == is_warned
