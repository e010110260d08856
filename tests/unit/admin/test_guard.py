import httpx
import pytest
from starlette.responses import PlainTextResponse

from meshlb.admin.guard import OPEN_PATHS, Guard, token_of
from meshlb.config.admin_tokens import AdminRole, AdminToken

TOKEN = "correct-horse"
BEARER = f"Bearer {TOKEN}"


async def ask(
    method: str = "GET",
    path: str = "/v1/status",
    *,
    token: str | None = None,
    is_owners: bool = True,
    **headers: str,
) -> httpx.Response:
    app = Guard(
        PlainTextResponse("let in"), token=lambda: token, is_privileged_user=lambda: is_owners
    )
    sent = {"host": "127.0.0.1:7900"}
    sent |= {name.replace("_", "-"): value for name, value in headers.items()}
    transport = httpx.ASGITransport(app=app)
    async with httpx.AsyncClient(transport=transport) as client:
        encoded = {name: value.encode("latin-1") for name, value in sent.items()}
        return await client.request(method, f"http://127.0.0.1{path}", headers=encoded)


@pytest.mark.parametrize(
    "host", ["127.0.0.1:7900", "127.0.0.1", "[::1]:7900", "[::1]", "localhost:7900", "10.1.2.3"]
)
async def test_a_node_named_by_its_address_answers_without_a_token(host: str) -> None:
    assert (await ask(host=host)).status_code == 200


@pytest.mark.parametrize(
    ("code", "headers"),
    [
        ("unknown_host", {"host": "evil.example"}),
        ("unknown_host", {"host": "evil.example:7900"}),
        ("unknown_host", {"host": "127.0.0.1.evil.example"}),
        ("cross_origin", {"origin": "https://evil.example"}),
        ("cross_origin", {"origin": "null"}),
        ("cross_origin", {"sec_fetch_site": "cross-site"}),
        ("cross_origin", {"sec_fetch_site": "same-site"}),
    ],
)
async def test_cross_site_requests_and_unknown_hosts_are_refused(
    code: str, headers: dict[str, str]
) -> None:
    assert (await ask(**headers)).json()["error"]["code"] == code


LINK = {"sec_fetch_site": "cross-site", "sec_fetch_mode": "navigate", "sec_fetch_dest": "document"}


@pytest.mark.parametrize("token", [None, TOKEN])
@pytest.mark.parametrize("site", ["cross-site", "same-site"])
async def test_a_link_from_another_site_opens_the_dashboard(site: str, token: str | None) -> None:
    assert (await ask("GET", "/", token=token, **LINK | {"sec_fetch_site": site})).text == "let in"


@pytest.mark.parametrize(
    ("method", "path", "headers", "code"),
    [
        ("GET", "/v1/status", {}, "cross_origin"),
        ("GET", "/metrics", {}, "cross_origin"),
        ("POST", "/", {}, "cross_origin"),
        ("GET", "/", {"sec_fetch_dest": "iframe"}, "cross_origin"),
        ("GET", "/", {"sec_fetch_dest": "object"}, "cross_origin"),
        ("GET", "/", {"sec_fetch_mode": "no-cors"}, "cross_origin"),
        ("GET", "/", {"origin": "https://other.example"}, "cross_origin"),
        ("GET", "/", {"host": "rebound.example"}, "unknown_host"),
    ],
)
async def test_whatever_differs_from_a_link_to_the_dashboard_is_refused(
    method: str, path: str, headers: dict[str, str], code: str
) -> None:
    assert (await ask(method, path, **LINK | headers)).json()["error"]["code"] == code


async def test_the_dashboards_own_requests_pass() -> None:
    answer = await ask(origin="http://127.0.0.1:7900", sec_fetch_site="same-origin")
    assert answer.status_code == 200


async def test_a_proxied_request_needs_the_token_to_change_state() -> None:
    refused = await ask("PUT", "/v1/state", x_forwarded_for="10.0.0.1")
    assert refused.json()["error"]["code"] == "passed_on"
    assert (await ask("GET", x_forwarded_for="10.0.0.1")).status_code == 200
    told = {"x_forwarded_for": "10.0.0.1", "authorization": BEARER}
    assert (await ask("PUT", "/v1/state", token=TOKEN, **told)).status_code == 200


async def test_a_changed_token_applies_to_open_connections() -> None:
    held = [TOKEN]
    app = Guard(
        PlainTextResponse("let in"), token=lambda: held[-1], is_privileged_user=lambda: True
    )
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app=app)) as client:
        for status in (200, 401):
            answer = await client.get("http://lb-1/v1/status", headers={"authorization": BEARER})
            assert answer.status_code == status
            held.append("another")


async def test_a_valid_token_admits_any_user_and_host_name() -> None:
    for asked in ({"is_owners": False}, {"host": "lb-1.internal"}):
        assert (await ask(token=TOKEN, authorization=BEARER, **asked)).status_code == 200


@pytest.mark.parametrize(
    "authorization", ["", "Bearer", "Bearer wrong", f"Basic {TOKEN}", f"{BEARER}x", "Bearer \xe9"]
)
async def test_a_wrong_token_is_refused(authorization: str) -> None:
    answer = await ask(token=TOKEN, authorization=authorization)
    assert answer.status_code == 401
    assert answer.headers["www-authenticate"] == "Bearer"
    assert TOKEN not in answer.text


async def test_a_missing_and_a_wrong_token_get_different_hints() -> None:
    without = (await ask(token=TOKEN)).json()["error"]["message"]
    assert "--token-file" in without
    wrong = (await ask(token=TOKEN, authorization="Bearer x")).json()["error"]["message"]
    assert "admin.token_file" in wrong


async def test_health_endpoints_need_no_token() -> None:
    for path in sorted(OPEN_PATHS):
        assert (await ask(token=TOKEN, path=path)).status_code == 200
    assert (await ask(token=TOKEN, path="/metrics")).status_code == 401


async def test_other_local_users_reach_only_the_monitoring_endpoints() -> None:
    for path in ("/metrics", "/readyz", "/healthz", "/"):
        assert (await ask(path=path, is_owners=False)).status_code == 200
    for path in ("/v1/status", "/v1/keys", "/v1/configuration", "/v1/new", "//metrics"):
        for method in ("GET", "PUT", "POST", "DELETE"):
            answer = await ask(method, path, is_owners=False)
            assert answer.json()["error"]["code"] == "other_user"


async def test_the_application_learns_which_token_has_admitted_a_request() -> None:
    named, seen = AdminToken("ci", AdminRole.EVERYTHING, "of-ci"), []

    async def app(scope, receive, send) -> None:
        seen.append(token_of(scope))
        await PlainTextResponse("let in")(scope, receive, send)

    guard = Guard(
        app, token=lambda: TOKEN, is_privileged_user=lambda: False, named_tokens=lambda: [named]
    )
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app=guard)) as client:
        for path in ("/v1/status", "/healthz"):
            await client.get(f"http://lb-1{path}", headers={"authorization": "Bearer of-ci"})
    assert seen == [named, None]
