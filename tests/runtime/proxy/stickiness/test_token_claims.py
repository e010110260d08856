"""A rule with `jwt_claim` keeps a user at one backend through new tokens, and grants nothing."""

import pytest

from meshlb.model import BackendState
from meshlb.native import is_compiled
from tests.fakes.tokens import new_token
from tests.runtime.proxy.fast_path.traffic import BY_PYTHON, by_python, exchange
from tests.runtime.proxy.http2_client import Http2Client
from tests.runtime.proxy.messages import get, ok
from tests.runtime.proxy.rig import Rig, eventually, scripted
from tests.runtime.proxy.sticky import sealed

RULE = 'by = "header", name = "Authorization", jwt_claim = "sub"'
BY_CLAIM = f"sticky = [{{ {RULE} }}]"

in_c_and_python = pytest.mark.parametrize("field", [b"X-Any: 1", BY_PYTHON])


def bearing(token: str, *fields: bytes) -> bytes:
    return get(b"/", b"Authorization: Bearer " + token.encode(), *fields)


async def backends_of(rig: Rig, *requests: bytes) -> list[str]:
    """Send the requests on one connection, and return the backend that has got each."""
    recorders = {name: rig.record(name) for name in rig.origins}
    client = await rig.client()
    reached = []
    for request in requests:
        before = {name: len(recorder.requests) for name, recorder in recorders.items()}
        assert (await client.response_to(request)).status == 200
        reached += [name for name, count in before.items() if len(recorders[name].requests) > count]
    return reached


@in_c_and_python
@pytest.mark.parametrize("padding_bytes", [0, 5_000, 24_000])
async def test_users_keep_their_backends_with_new_tokens_of_any_length(
    tmp_path, padding_bytes, field
):
    users = ("ann", 7, 7, "ann", "ann", 7)
    requests = [bearing(new_token(roles="?" * padding_bytes, sub=user), field) for user in users]
    async with scripted(tmp_path, "s1", "s2", pool=BY_CLAIM) as rig:
        assert await backends_of(rig, *requests) == ["s1", "s2", "s2", "s1", "s1", "s2"]
        assert len(rig.table.pins) == 2


@in_c_and_python
async def test_a_long_token_in_the_query_is_read_and_a_regex_searches_its_claim(tmp_path, field):
    rule = 'by = "query", name = "token", jwt_claim = "email", regex = "@(.+)", ignore_case = true'
    emails = ("ann@a.example", "bob@A.example", "ann@b.example", "cy@b.example")
    tokens = [new_token(roles="?" * 5_000, email=email) for email in emails]
    requests = [get(b"/?token=" + token.encode(), field) for token in tokens]
    async with scripted(tmp_path, "s1", "s2", pool=f"sticky = [{{ {rule} }}]") as rig:
        assert await backends_of(rig, *requests) == ["s1", "s1", "s2", "s2"]


@in_c_and_python
async def test_other_tokens_go_to_the_next_rule(tmp_path, field):
    rules = f'sticky = [{{ {RULE} }}, {{ by = "header", name = "Authorization" }}]'
    opaque, without_claim = "sk-1", new_token(sub=None)
    requests = [bearing(token, field) for token in (opaque, without_claim, without_claim, opaque)]
    async with scripted(tmp_path, "s1", "s2", pool=rules) as rig:
        assert await backends_of(rig, *requests) == ["s1", "s2", "s2", "s1"]


async def test_the_streams_of_one_http2_connection_follow_their_own_users(tmp_path):
    async with scripted(tmp_path, "s1", "s2", pool=BY_CLAIM, listener="http2 = true") as rig:
        s1, s2 = rig.record("s1"), rig.record("s2")
        client = await Http2Client.at(rig)
        for user in ("ann", "bob", "bob", "bob"):
            await client.get("/", ("authorization", f"Bearer {new_token(sub=user)}"))
        assert (len(s1.requests), len(s2.requests)) == (1, 3)


async def test_a_token_that_a_login_returns_is_pinned_to_its_backend(tmp_path):
    async with scripted(tmp_path, "s1", "s2", pool=BY_CLAIM) as rig:
        issued = b"Authorization: Bearer " + new_token(sub="ann").encode()
        client, s1 = await rig.answered(get(b"/login"), b"", issued)
        forwarded, _ = await exchange(client, s1, bearing(token := new_token(sub="ann")))
        assert forwarded["authorization"] == b"Bearer " + token.encode()


@pytest.mark.skipif(not is_compiled(), reason="the native part was not compiled")
async def test_a_new_token_of_a_known_user_stays_in_c(tmp_path):
    async with scripted(tmp_path, pool=BY_CLAIM) as rig:
        client, backend = await rig.answered(bearing(new_token(sub="ann")))
        by_python(rig)
        await exchange(client, backend, bearing(new_token(sub="ann")), ok())
        assert by_python(rig) == {}


async def test_a_reload_that_names_another_claim_applies_to_open_connections(tmp_path):
    async with scripted(tmp_path, "s1", pool=BY_CLAIM) as rig:
        rig.record()
        client, request = await rig.client(), bearing(new_token(sub="ann", tenant="shop"))
        for _ in range(2):
            await client.response_to(request)
        await rig.reload(('"sub"', '"tenant"'))
        await client.response_to(request)
        assert len(rig.table.pins) == 2


@in_c_and_python
async def test_forged_tokens_use_up_the_limit_of_their_sender_and_not_of_the_user(tmp_path, field):
    listener = (
        'trusted_proxies = ["127.0.0.1"]\n'
        'routes = [{ pool = "app", limit = { requests = 3, per = "1h", by = "session" } }]'
    )
    async with scripted(tmp_path, pool=BY_CLAIM, listener=listener) as rig:
        rig.record()

        async def status_at(address: bytes) -> int:
            request = bearing(new_token(sub="ann"), b"X-Forwarded-For: " + address, field)
            return (await rig.response_to(request)).status

        assert await status_at(b"192.0.2.1") == 200
        assert [await status_at(b"192.0.2.66") for _ in range(5)] == [200, 200, 200, 429, 429]
        assert await status_at(b"192.0.2.1") == 200


async def test_an_operator_finds_a_session_by_its_claim_or_by_any_of_its_tokens(tmp_path):
    async with scripted(tmp_path, pool=BY_CLAIM) as rig:
        await rig.answered(bearing(new_token(sub="ann")))
        sessions = rig.plane.pools["app"].chooser.sessions
        for text in ("ann", new_token(sub="ann"), f"Bearer {new_token(sub='ann')}"):
            (session,) = sessions.find_by_text(text.encode(), rig.table.now())
            assert session.pin.backend == "s1"


TWO_POOLS = """
[pool.other]
sticky = [{{ {rule} }}, {{ by = "cookie" }}]
health = {{ interval = "10m" }}
[[pool.other.backend]]
name = "s3"
address = "127.0.0.1:{port}"
"""


async def browsers_that_log_in(rig: Rig, field: bytes, *, returns_first: bool = False):
    """Return the backends that six browsers reach with their cookie, and then with a token too."""
    recorders = {name: rig.record(name) for name in rig.origins}

    async def visit(request: bytes):
        before = {name: len(recorder.requests) for name, recorder in recorders.items()}
        response = await rig.response_to(request)
        (name,) = (name for name, count in before.items() if len(recorders[name].requests) > count)
        return name, response

    pages = [await visit(get(b"/", field)) for _ in range(6)]
    with_token = {}
    for user in (4, 0, 2, 5, 3, 1):  # The balancing must not happen to repeat its order.
        cookie = b"Cookie: " + pages[user][1].cookie
        if returns_first:
            await visit(get(b"/", cookie, field))
        with_token[user], _ = await visit(bearing(new_token(sub=user), cookie, field))
    return [name for name, _ in pages], [with_token[user] for user in range(6)]


@in_c_and_python
@pytest.mark.parametrize("has_pin", [False, True])
@pytest.mark.parametrize("is_shared", [False, True])
async def test_a_claim_begins_at_the_backend_of_its_cookie_unless_it_is_shared(
    tmp_path, field, has_pin, is_shared
):
    rules = f'sticky = [{{ {RULE}, shared = {str(is_shared).lower()} }}, {{ by = "cookie" }}]'
    async with scripted(tmp_path, "s1", "s2", pool=rules) as rig:
        by_cookie, by_token = await browsers_that_log_in(rig, field, returns_first=has_pin)
        assert set(by_cookie) == {"s1", "s2"}
        assert (by_token == by_cookie) is not is_shared


@in_c_and_python
async def test_a_claim_begins_in_the_pool_of_its_cookie(tmp_path, field):
    rules = f'sticky = [{{ {RULE} }}, {{ by = "cookie" }}]'
    async with scripted(tmp_path, "s1", "s2", pool=rules) as rig:
        rig.add_backend("s3")
        split = 'http"\nroutes = [{ split = { app = 50, other = 50 } }]\n'
        other_pool = TWO_POOLS.format(rule=RULE, port=rig.origins["s3"].port)
        await rig.reload(('http"\npool = "app"\n', split), more=other_pool)
        await eventually(lambda: rig.backend("s3", "other").accepts_new)
        by_cookie, by_token = await browsers_that_log_in(rig, field)
        assert set(by_cookie) == {"s1", "s2", "s3"}
        assert by_token == by_cookie


@pytest.mark.parametrize(
    ("state", "backend"), [(BackendState.DRAINING, "s1"), (BackendState.MAINTENANCE, "s2")]
)
async def test_a_claim_follows_an_applications_cookie_while_its_backend_serves_sessions(
    tmp_path, state, backend
):
    rules = f'sticky = [{{ {RULE} }}, {{ by = "app-cookie", name = "id" }}]'
    async with scripted(tmp_path, "s1", "s2", pool=rules) as rig:
        await rig.answered(get(b"/login"), b"", b"Set-Cookie: id=a1b2c3", b"Connection: close")
        rig.backend("s1").set_admin_state(state)
        assert await backends_of(rig, bearing(new_token(sub="ann"), b"Cookie: id=a1b2c3")) == [
            backend
        ]


@pytest.mark.parametrize("is_marked_down", [False, True])
@pytest.mark.parametrize("cookie_moves", [False, True])
async def test_a_claim_without_failover_leaves_a_failed_backend_only_if_its_cookie_does(
    tmp_path, unhurried, is_marked_down, cookie_moves
):
    cookie_rule = f'by = "cookie", failover = {str(cookie_moves).lower()}'
    rules = f"sticky = [{{ {RULE}, failover = false }}, {{ {cookie_rule} }}]"
    request = bearing(new_token(sub="ann"), b"Cookie: " + sealed(backend="s1"))
    async with scripted(tmp_path, "s1", "s2", pool=rules) as rig:
        rig.record("s2")
        rig.origins["s1"].close()
        rig.backend("s1").set_healthy(not is_marked_down)
        assert (await rig.response_to(request)).status == (200 if cookie_moves else 503)
        assert {pin.backend for pin in rig.table.pins.values()} <= {"s2" if cookie_moves else "s1"}
