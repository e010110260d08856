import json
import re
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import httpx
import pytest

from meshlb.admin.api import build_app
from meshlb.admin.call import LIMIT_MAX
from meshlb.admin.routes.configuration import AUTHOR_CHARACTERS_MAX, PUSHED_BYTES_MAX
from meshlb.admin.routes.pins import KEY_CHARACTERS_MAX
from meshlb.admin.routes.rebalance import STEP_BYTES_MAX
from meshlb.cluster.transport.broadcasts import Receipt
from meshlb.core.load.rebalancing import RATE_MAX
from meshlb.errors import AdminError
from meshlb.model import WEIGHT_MAX, BackendState
from meshlb.node.config.reloading import PartlyAppliedError
from meshlb.wire.limits import NAME_BYTES_MAX
from meshlb.workers.scoreboard import BACKENDS_MAX
from tests.fakes.node import FakeNode


def error_code(response: httpx.Response) -> str:
    body = response.json()
    assert set(body) == {"error"}
    assert set(body["error"]) == {"code", "message"}
    assert body["error"]["message"]
    return str(body["error"]["code"])


async def test_status_has_the_fields_of_the_contract(client: httpx.AsyncClient) -> None:
    body = (await client.get("/v1/status")).json()
    assert body["node"] == "lb-1"
    assert body["cluster"] == "shop"
    assert body["members"]["alive"] == 2
    assert body["pins"] == 2
    assert body["in_sync"] is True
    assert body["sync"] == {"lb-2": {"age_s": 3.0, "differing_keys": 0}}
    assert {"version", "uptime_s"} <= set(body)


async def test_members_and_pools_are_lists_under_their_name(client: httpx.AsyncClient) -> None:
    members = (await client.get("/v1/members")).json()["members"]
    assert [(member["name"], member["state"]) for member in members] == [
        ("lb-1", "alive"),
        ("lb-2", "alive"),
        ("lb-3", "dead"),
    ]
    assert [member["sync"] for member in members] == [
        None,
        {"age_s": 3.0, "differing_keys": 0},
        None,
    ]
    pools = (await client.get("/v1/pools")).json()["pools"]
    assert pools[0]["name"] == "app"
    assert pools[0]["backends"][0]["state"] == "up"
    assert {"address", "weight", "connections", "pins"} <= set(pools[0]["backends"][0])


async def test_a_request_about_one_backend_or_pin_does_not_scan_all_backends(
    client: httpx.AsyncClient, node: FakeNode
) -> None:
    """Thousands of them would hold up the node's clients."""
    state = {"state": "draining"}
    for answer in (
        await client.get("/v1/pins", params={"pool": "app", "backend": "s1"}),
        await client.get("/v1/explain", params={"pool": "app", "key": "k"}),
        await client.delete("/v1/pins", params={"pool": "app", "key": "k"}),
        await client.put("/v1/pools/app/backends/s1/state", json=state),
    ):
        assert answer.status_code in (200, 404)
    assert node.times_viewed == 0


async def test_heals_say_how_many_pins_moved_and_which(client: httpx.AsyncClient) -> None:
    (heal,) = (await client.get("/v1/heals")).json()["heals"]
    assert (heal["members"], heal["pins_moved"]) == (["lb-2"], 1)
    assert heal["moves"] == [
        {"key": "ab" * 16, "pool": "app", "moved_from": "s1", "moved_to": "s2"}
    ]


async def test_a_live_node_is_healthy_and_ready_only_in_sync(
    client: httpx.AsyncClient, node: FakeNode
) -> None:
    assert (await client.get("/readyz")).status_code == 200
    node.unready = "the table is not in sync"
    response = await client.get("/readyz")
    assert response.status_code == 503
    assert error_code(response) == "not_ready"
    assert response.json()["error"]["message"] == "the table is not in sync"
    assert (await client.get("/healthz")).status_code == 200


async def test_pins_can_be_narrowed_to_a_backend(client: httpx.AsyncClient) -> None:
    everything = (await client.get("/v1/pins")).json()["pins"]
    assert [pin["backend"] for pin in everything] == ["s1", "s2"]
    narrowed = (await client.get("/v1/pins", params={"pool": "app", "backend": "s2"})).json()
    assert [pin["backend"] for pin in narrowed["pins"]] == ["s2"]
    limited = (await client.get("/v1/pins", params={"limit": "1"})).json()
    assert len(limited["pins"]) == 1


async def test_explain_answers_from_the_replica(client: httpx.AsyncClient) -> None:
    response = await client.get("/v1/explain", params={"pool": "app", "key": "alice"})
    body = response.json()
    assert (body["pool"], body["backend"], body["by"]) == ("app", "s1", "header")
    assert {"made_by", "made_at", "epoch", "rank", "expires_in_s", "history"} <= set(body)


async def test_unpin_removes_a_pin_once(client: httpx.AsyncClient) -> None:
    params = {"pool": "app", "key": "alice"}
    assert (await client.delete("/v1/pins", params=params)).status_code == 200
    response = await client.delete("/v1/pins", params=params)
    assert (response.status_code, error_code(response)) == (404, "no_pin")


@pytest.mark.parametrize("state", ["up", "draining", "maintenance"])
async def test_a_backend_can_be_put_to_each_settable_state(
    client: httpx.AsyncClient, node: FakeNode, state: str
) -> None:
    response = await client.put("/v1/pools/app/backends/s1/state", json={"state": state})
    assert response.status_code == 200
    assert node.states == {"s1": BackendState(state)}
    body = response.json()
    assert (body["acknowledged"], body["waiting_for"], body["gone"]) == (["lb-2"], [], [])
    spoken_of, other = (await client.get("/v1/pools")).json()["pools"][0]["backends"]
    assert (spoken_of["order"]["state"], spoken_of["order"]["by"]) == (state, "lb-2")
    assert other["order"] is None


async def test_all_backends_of_a_pool_can_be_put_to_a_state(
    client: httpx.AsyncClient, node: FakeNode
) -> None:
    response = await client.put("/v1/pools/app/state", json={"state": "maintenance"})
    told = {"pool": "app", "state": "maintenance", "acknowledged": ["lb-2"]}
    assert response.json() == {**told, "waiting_for": [], "gone": []}
    assert node.states == dict.fromkeys(("s1", "s2"), BackendState.MAINTENANCE)
    assert (await client.put("/v1/pools/app/state", json={"state": "down"})).status_code == 400
    assert (await client.put("/v1/pools/x/state", json={"state": "up"})).status_code == 404


async def test_a_dead_member_can_be_forgotten_and_no_other(
    client: httpx.AsyncClient, node: FakeNode
) -> None:
    response = await client.delete("/v1/members/lb-3")
    assert (response.status_code, response.json()) == (200, {"forgotten": "lb-3"})
    refused = await client.delete("/v1/members/lb-2")
    assert (refused.status_code, error_code(refused)) == (409, "not_dead")
    refused = await client.delete("/v1/members/lb-9")
    assert (refused.status_code, error_code(refused)) == (404, "unknown_member")
    assert node.forgotten == ["lb-3"]


async def test_leave_is_accepted(client: httpx.AsyncClient, node: FakeNode) -> None:
    assert (await client.post("/v1/leave")).status_code == 202
    assert node.left


async def test_the_invitation_endpoint_returns_sealed_files_and_checks_its_parameter(
    client: httpx.AsyncClient,
) -> None:
    answer = await client.get("/v1/invitation", params={"until": "0" * 12 + "7"})
    assert (answer.status_code, answer.json()) == (200, {"sealed": "c2VhbGVkIDc="})
    assert (await client.get("/v1/invitation", params={"until": "-7"})).status_code == 400


async def test_the_node_itself_can_be_drained(client: httpx.AsyncClient, node: FakeNode) -> None:
    for state, drained in (("draining", True), ("up", False)):
        answer = await client.put("/v1/state", json={"state": state})
        assert (answer.status_code, answer.json()) == (200, {"state": state})
        assert node.drained is drained


REFUSED = [
    ("PUT", "/v1/state", {"json": {"state": "maintenance"}}, 400, "bad_request"),
    ("GET", "/nowhere", {}, 404, "not_found"),
    ("GET", "/v1/pools/app/backends/s1", {}, 404, "not_found"),
    ("POST", "/v1/status", {}, 405, "method_not_allowed"),
    ("GET", "/v1/leave", {}, 405, "method_not_allowed"),
    ("GET", "/v1/explain", {}, 400, "bad_request"),
    ("GET", "/v1/explain?pool=app", {}, 400, "bad_request"),
    ("GET", "/v1/explain?pool=app&key=nobody", {}, 404, "no_pin"),
    ("GET", "/v1/explain?pool=none&key=alice", {}, 404, "unknown_pool"),
    ("GET", "/v1/explain?pool=app&key=" + "k" * (KEY_CHARACTERS_MAX + 1), {}, 400, "bad_request"),
    ("DELETE", "/v1/pins?pool=none&key=alice", {}, 404, "unknown_pool"),
    ("DELETE", "/v1/pins", {}, 400, "bad_request"),
    ("GET", f"/v1/pins?limit=000000001{LIMIT_MAX}", {}, 400, "bad_request"),
    ("GET", "/v1/pins?limit=0", {}, 400, "bad_request"),
    ("GET", f"/v1/pins?limit={LIMIT_MAX + 1}", {}, 400, "bad_request"),
    ("GET", "/v1/pins?limit=" + "9" * 5_000, {}, 400, "bad_request"),
    ("GET", "/v1/pins?limit=ten", {}, 400, "bad_request"),
    ("GET", "/v1/pins?limit=%C2%B2", {}, 400, "bad_request"),
    ("GET", "/v1/pins?backend=s1", {}, 400, "bad_request"),
    ("GET", "/v1/pins?pool=app&backend=x1", {}, 404, "unknown_backend"),
    ("PUT", "/v1/pools/app/backends/x1/state", {"json": {"state": "up"}}, 404, "unknown_backend"),
    ("PUT", "/v1/pools/no/backends/s1/state", {"json": {"state": "up"}}, 404, "unknown_pool"),
    ("PUT", "/v1/pools/app/backends/s1/state", {"json": {"state": "down"}}, 400, "bad_request"),
    ("PUT", "/v1/pools/app/backends/s1/state", {"json": {"state": []}}, 400, "bad_request"),
    ("PUT", "/v1/pools/app/backends/s1/state", {"json": ["up"]}, 400, "bad_request"),
    ("PUT", "/v1/pools/app/backends/s1/state", {"content": b"{"}, 400, "bad_request"),
    ("PUT", "/v1/pools/app/backends/s1/state", {"content": b"\xff"}, 400, "bad_request"),
    ("PUT", "/v1/pools/app/backends/s1/state", {"content": b"[" * 4_000}, 400, "bad_request"),
]


@pytest.mark.parametrize(("method", "path", "extra", "status", "code"), REFUSED)
async def test_a_bad_request_gets_a_well_formed_error_and_changes_nothing(
    client: httpx.AsyncClient,
    node: FakeNode,
    method: str,
    path: str,
    extra: dict[str, Any],
    status: int,
    code: str,
) -> None:
    response = await client.request(method, path, **extra)
    assert (response.status_code, error_code(response)) == (status, code)
    assert node == FakeNode()


async def test_a_405_says_what_is_allowed(client: httpx.AsyncClient) -> None:
    response = await client.put("/v1/pins")
    assert set(response.headers["allow"].split(", ")) == {"GET", "HEAD", "DELETE"}


@pytest.mark.plants_bug
async def test_our_own_bug_is_a_well_formed_500_without_details(
    client: httpx.AsyncClient, node: FakeNode
) -> None:
    node.broken = True
    response = await client.get("/v1/status")
    assert (response.status_code, error_code(response)) == (500, "internal")
    assert "a bug" not in response.text


async def test_metrics_are_prometheus_text_with_every_family(client: httpx.AsyncClient) -> None:
    response = await client.get("/metrics")
    assert response.headers["content-type"].startswith("text/plain")
    lines = response.text.splitlines()
    assert 'meshlb_requests_total{listener="web",status="2xx"} 7.0' in lines
    assert 'meshlb_pins_total{outcome="conflict"} 0.0' in lines
    assert 'meshlb_pins_live{backend="s1",pool="app"} 1.0' in lines
    assert 'meshlb_backend_state{backend="s1",pool="app",state="down"} 1.0' in lines
    assert 'meshlb_backend_state{backend="s1",pool="app",state="up"} 0.0' in lines
    assert 'meshlb_backend_connections{backend="s1",pool="app"} 2.0' in lines
    assert 'meshlb_backend_waiting{backend="s1",pool="app"} 3.0' in lines
    assert 'meshlb_backend_waits_total{backend="s1",pool="app"} 9.0' in lines
    assert 'meshlb_backend_waits_failed_total{backend="s1",pool="app"} 4.0' in lines
    assert 'meshlb_pool_backends_serving{pool="app"} 0.0' in lines
    assert 'meshlb_datagrams_refused_total{reason="seal"} 3.0' in lines
    assert 'meshlb_sync_differing_keys{peer="lb-2"} 4.0' in lines
    assert 'meshlb_sync_age_seconds{peer="lb-2"} 3.5' in lines
    families = {line.split()[2] for line in lines if line.startswith("# TYPE ")}
    assert {
        "meshlb_members",
        "meshlb_relayed_bytes_total",
        "meshlb_connections",
        "meshlb_loop_lag_seconds",
        "meshlb_loop_lag_max_seconds",
        "meshlb_mesh_datagrams_total",
        "meshlb_links_closed_total",
        "meshlb_tables_served_total",
        "meshlb_claims_fenced_total",
        "meshlb_malformed_requests_total",
        "meshlb_accepted_total",
        "meshlb_accepting_paused_total",
        "meshlb_clients_waiting",
        "meshlb_client_wait_seconds",
        "meshlb_clients_shed_total",
        "meshlb_requests_aborted_total",
        "meshlb_connections_unserved_total",
        "meshlb_backend_connects_total",
        "meshlb_backend_connects_failed_total",
        "meshlb_requests_moved_total",
        "meshlb_requests_repeated_total",
        "meshlb_access_log_lines_lost_total",
        "meshlb_proxy_headers_refused_total",
        "meshlb_tls_handshakes_total",
        "meshlb_tls_handshakes_failed_total",
        "process_resident_memory_bytes",
    } <= families


def addresses_in(page: str) -> Iterator[str]:
    return (found for found in re.findall(r"""https?://[^\s"'<>]+""", page))


async def test_the_dashboard_needs_nothing_from_elsewhere(client: httpx.AsyncClient) -> None:
    response = await client.get("/")
    assert response.headers["content-type"].startswith("text/html")
    assert "default-src 'none'" in response.headers["content-security-policy"]
    assert list(addresses_in(response.text)) == []
    assert "<main" in response.text


async def test_a_reload_answers_what_changed_or_each_fault(
    client: httpx.AsyncClient, node: FakeNode
) -> None:
    node.changes = ("pool.app.backend.s3: added",)
    answer = await client.post("/v1/reload")
    assert (answer.status_code, answer.json()) == (200, {"changes": list(node.changes)})
    node.faults = ("node.name: needs a restart",)
    answer = await client.post("/v1/reload")
    assert answer.status_code == 422
    assert answer.json()["error"] == {
        "code": "faulty_configuration",
        "message": "not reloaded, and nothing was changed",
        "faults": ["node.name: needs a restart"],
    }
    assert (await client.get("/v1/status")).json()["config"]["faults"] == list(node.faults)


async def test_an_upgrade_names_the_new_process_or_says_why_there_is_none(
    client: httpx.AsyncClient, node: FakeNode
) -> None:
    answer = await client.post("/v1/upgrade")
    assert (answer.status_code, answer.json()) == (
        202,
        {"pid": 4712, "admin": "127.0.0.1:7900"},
    )
    node.faults = ("no",)
    answer = await client.post("/v1/upgrade")
    assert (answer.status_code, answer.json()["error"]["code"]) == (409, "not_upgraded")


async def test_a_url_has_a_route_at_each_listener_that_it_may_reach(
    client: httpx.AsyncClient,
) -> None:
    nowhere_else = {
        "location": "",
        "split": None,
        "passed": [],
        "compiled": False,
        "obstacle": "",
        "python_reason": "",
        "filters": [],
        "action": "",
        "needs_certificate": False,
    }
    answer = await client.get("/v1/routes", params={"url": "https://two.example/"})
    nowhere_else |= {"protocol": "http", "is_refused": False}
    assert answer.json()["routes"] == [
        {"listener": "web", "route": "", "pool": "app", "status": None, **nowhere_else},
        {"listener": "inner", "route": "", "pool": None, "status": 404, **nowhere_else},
    ]
    refused = await client.get("/v1/routes")
    assert (refused.status_code, error_code(refused)) == (400, "bad_request")


async def test_traffic_is_null_where_there_was_none(client: httpx.AsyncClient) -> None:
    quiet, busy = (await client.get("/v1/traffic")).json()["traffic"]
    assert (quiet["requests_per_s"], quiet["median_s"]) == (0, None)
    assert (busy["errors_per_s"], busy["p95_s"]) == (0.5, 0.4)
    assert (await client.get("/v1/traffic?scope=all")).status_code == 400


@pytest.mark.parametrize(
    ("method", "path", "body", "named"),
    [
        ("PUT", "/v1/pools/app/backends/s1/weight", {"weight": WEIGHT_MAX + 1}, "`weight`"),
        ("POST", "/v1/rebalance", {"rate": RATE_MAX + 1}, "`rate`"),
        ("PUT", "/v1/configuration?by=" + "a" * (AUTHOR_CHARACTERS_MAX + 1), {}, "`by`"),
    ],
    ids=["weight", "rate", "by"],
)
async def test_an_argument_above_its_limit_is_refused(client, method, path, body, named) -> None:
    response = await client.request(method, path, json=body)
    assert (response.status_code, named in response.text) == (400, True)


@pytest.mark.filterwarnings("ignore:Async generator .httpx")  # httpx abandons an unsent body.
async def test_a_push_that_is_too_large_is_refused(client) -> None:
    response = await client.put("/v1/configuration", content=bytes(PUSHED_BYTES_MAX + 1))
    assert (response.status_code, f"at most {PUSHED_BYTES_MAX} bytes" in response.text) == (
        413,
        True,
    )


async def post_to(parts: Any, path: str, content: Any = None) -> httpx.Response:
    async with httpx.AsyncClient(transport=httpx.ASGITransport(build_app(parts))) as client:
        return await client.post(f"http://127.0.0.1{path}", content=content)


@pytest.mark.filterwarnings("ignore:Async generator .httpx")  # httpx abandons an unsent body.
async def test_a_step_of_a_rebalance_can_name_all_backends_of_a_large_pool(node: FakeNode) -> None:
    parts, path = node.parts(), "/v1/pools/app/rebalance"
    parts.pool_rebalance = Mock(step=AsyncMock(return_value={}))
    parts.audit_log = Mock()
    changes = {f"{number:0{NAME_BYTES_MAX}}": -1_000_000 for number in range(BACKENDS_MAX)}
    body = json.dumps({"changes": changes, "limit": 1})
    assert (await post_to(parts, path, body)).status_code == 200
    assert (await post_to(parts, path, body.ljust(STEP_BYTES_MAX + 1))).status_code == 413


@pytest.mark.parametrize("media_type", ["application/json; charset=utf-8", "Application/JSON"])
async def test_a_push_in_json_is_recognised_by_its_media_type(node: FakeNode, media_type) -> None:
    parts = node.parts()
    parts.config.pusher = Mock(preview=AsyncMock(return_value={}))
    async with httpx.AsyncClient(transport=httpx.ASGITransport(build_app(parts))) as client:
        await client.post(
            "http://127.0.0.1/v1/configuration/preview",
            content=json.dumps({"configuration": "IyBh", "files": {}}),
            headers={"Content-Type": media_type},
        )
    assert parts.config.pusher.preview.call_args.args == (b"# a",)


async def test_a_step_of_a_rebalance_with_a_lone_surrogate_is_refused(node: FakeNode) -> None:
    body = json.dumps({"changes": {"\ud800": 1}, "limit": 1})
    assert error_code(await post_to(node.parts(), "/v1/pools/app/rebalance", body)) == "bad_request"


async def test_a_partly_applied_reload_does_not_deny_its_changes(node: FakeNode) -> None:
    parts = node.parts()
    parts.config.reloader.reload = AsyncMock(side_effect=PartlyAppliedError)
    answer = await post_to(parts, "/v1/reload")
    assert (answer.status_code, answer.json()["error"]["message"]) == (422, "only partly reloaded")


async def test_a_backup_gets_no_files_without_a_cluster_or_once_a_lockdown_has_begun(
    node: FakeNode, tmp_path: Path
) -> None:
    parts, path = node.parts(), "/v1/backup/contents"
    parts.mesh = Mock(members=lambda: [Mock(is_witness=False)], readiness=lambda: (True, ""))
    parts.config.file = Mock(path=tmp_path / "node.toml", contents={})
    parts.config.reloader.settings = Mock(cluster=None)

    async def late_body() -> AsyncIterator[bytes]:
        parts.mesh.keys.refuse_in_lockdown.side_effect = AdminError(409, "stolen", "locked down")
        yield b"\x90"

    assert (await post_to(parts, path, b"\x90")).is_success
    assert (await post_to(parts, path, late_body())).status_code == 409
    parts.mesh.keys = None
    assert error_code(await post_to(parts, path, b"\x90")) == "no_cluster"


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("state", {"state": "draining"}),
        ("backends/s1/state", {"state": "draining"}),
        ("backends/s1/weight", {"weight": 2}),
    ],
)
async def test_a_member_that_misses_the_override_of_one_partner_is_waited_for(
    node: FakeNode, path: str, body: dict[str, object]
) -> None:
    parts = node.parts()
    app, other = parts.serving.plane.pools.values()
    app.partners = (other,)
    app.pools_sharing_backend = lambda backend: [app, other]
    app.backends["s1"].configured_weight = 1
    override = AsyncMock(side_effect=[Receipt((), ("lb-2",), ()), Receipt(("lb-2",), (), ())])
    parts.mesh = Mock(
        keys=None,
        set_backend_states=override,
        set_pool_state=override,
        override_setting=override,
    )
    async with httpx.AsyncClient(transport=httpx.ASGITransport(build_app(parts))) as client:
        answer = (await client.put(f"http://127.0.0.1/v1/pools/app/{path}", json=body)).json()
    assert (answer["acknowledged"], answer["waiting_for"]) == ([], ["lb-2"])
