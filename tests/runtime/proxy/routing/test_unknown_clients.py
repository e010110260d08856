"""Requests whose trusted proxy does not name their client beyond doubt."""

import pytest

from meshlb.proxy.routing.unknown_client import ADDRESSES_TRIED_MAX
from tests.runtime.proxy.messages import get
from tests.runtime.proxy.rig import Rig, scripted

pytestmark = pytest.mark.usefixtures("either_way")

IS_LISTED = '["127.0.0.0/8", "0.0.0.0/8"]'
DENIED = '["198.51.100.0/24"]'
FIVE = '["11.0.1.0/24", "11.0.3.0/24", "11.0.5.0/24", "11.0.7.0/24", "2001:db8::/32"]'
BOTH_ENDS = '["198.51.100.0/28", "198.51.100.240/28"]'
OPEN = "answer = { status = 200 }"
AWAY = 'redirect = "https://blocked.example/"'
USERS = 'pool = "app", users_file = "users"'
STAFF = 'pool = "app", users_file = "staff"'
UNKNOWN = [
    (b"X-Forwarded-For: unknown",),
    (b"Forwarded: for=_hidden",),
    (b"X-Forwarded-For: 127.0.0.5", b"Forwarded: for=203.0.113.7"),
]


def listener(*routes: str) -> str:
    listed = ", ".join(f"{{ {route} }}" for route in routes)
    return f'trusted_proxies = ["127.0.0.1"]\nfirst_route_wins = true\nroutes = [{listed}]'


async def status(rig: Rig, *fields: bytes) -> int:
    client = await rig.client()
    await client.say(get(b"/", *fields))
    return (await client.message()).status


@pytest.mark.parametrize(
    ("routes", "expected"),
    [
        ([f"not_from = {IS_LISTED}, refuse = 403", OPEN], 403),
        ([f"from = {IS_LISTED}, {OPEN}", "refuse = 403"], 403),
        ([f"from = {IS_LISTED}, answer = {{ status = 201 }}", OPEN], 200),
        ([f"not_from = {IS_LISTED}, answer = {{ status = 201 }}", OPEN], 201),
        ([f"from = {DENIED}, refuse = 403", OPEN], 403),
        ([f'from = {DENIED}, not_from = ["198.51.100.0/28"], refuse = 403', OPEN], 403),
        ([f'from = {DENIED}, method = ["PUT"], refuse = 403', OPEN], 200),
        ([f'from = {DENIED}, path = "/other", refuse = 403', OPEN], 200),
        ([f"not_from = {DENIED}, {OPEN}", "refuse = 403"], 403),
        (
            [f"not_from = {IS_LISTED}, {OPEN}", f"from = {IS_LISTED}, answer = {{ status = 201 }}"],
            200,
        ),
        ([f'from = {DENIED}, pool = "app", users_file = "users"', 'pool = "app"'], 401),
        ([f'from = {IS_LISTED}, pool = "app"', 'pool = "app", users_file = "users"'], 401),
        ([f'from = {IS_LISTED}, pool = "app", users_file = "users"', OPEN], 200),
        (['not_from = ["0.0.0.0/0", "::/0"], refuse = 403', OPEN], 200),
        ([f'from = ["11.0.0.0/8"], {OPEN}', f"from = {FIVE}, refuse = 403", OPEN], 403),
        ([f"from = {DENIED}, {OPEN}", f"from = {BOTH_ENDS}, refuse = 403", OPEN], 200),
        ([f'not_from = ["198.51.0.0/16"], {OPEN}', f"from = {DENIED}, refuse = 403", OPEN], 403),
        ([f"from = {DENIED}, not_from = {BOTH_ENDS}, refuse = 403", OPEN], 403),
        ([f"from = {DENIED}, {OPEN}", 'pool = "app"'], 403),
        ([f"from = {DENIED}, {AWAY}", 'pool = "app"'], 403),
        ([f"from = {DENIED}, {AWAY}", 'files = "site"'], 403),
        ([f'not_from = {DENIED}, pool = "app"', AWAY], 403),
        ([f'not_from = {DENIED}, pool = "app"', OPEN], 403),
        ([f"from = {DENIED}, {AWAY}", 'pool = "app", users_file = "users"'], 403),
        ([f'from = {DENIED}, path = "/other", {AWAY}', 'pool = "app", users_file = "users"'], 401),
        ([f"from = {DENIED}, {STAFF}", USERS], 403),
        ([f"from = {DENIED}, {STAFF}", f"from = {FIVE}, {USERS}", 'pool = "app"'], 403),
        ([f"from = {DENIED}, {USERS}", f"from = {FIVE}, {USERS}", 'pool = "app"'], 401),
        ([f'from = {DENIED}, files = "site", users_file = "users"', 'files = "site"'], 401),
        ([*(f'from = ["11.0.0.{n}"], {OPEN}' for n in range(ADDRESSES_TRIED_MAX)), OPEN], 200),
        ([*(f'from = ["11.0.0.{n}"], {OPEN}' for n in range(ADDRESSES_TRIED_MAX + 1)), OPEN], 403),
    ],
)
async def test_an_unknown_client_gets_nothing_that_depends_on_its_address(
    tmp_path, routes, expected
):
    (tmp_path / "site").mkdir()
    (tmp_path / "site" / "index.html").write_text("page")
    (tmp_path / "users").write_text("nobody:!\n")
    (tmp_path / "staff").write_text("ann:!\n")
    async with scripted(tmp_path, listener=listener(*routes)) as rig:
        assert [await status(rig, *fields) for fields in UNKNOWN * 2] == [expected] * 6


async def test_the_only_route_of_a_listener_keeps_refusing_an_unknown_client(tmp_path):
    """The C code searches the routes from the second request on."""
    async with scripted(tmp_path, listener=listener(f"not_from = {DENIED}, {OPEN}")) as rig:
        await rig.reload(('pool = "app"\n', ""))
        assert [await status(rig, *fields) for fields in UNKNOWN * 2] == [404] * 6


@pytest.mark.parametrize("target", [b"/admin", b"/admin;v=1", b"/a%2F..%2Fadmin"])
async def test_no_spelling_takes_an_unknown_client_past_a_deny_list(tmp_path, target):
    routes = listener(f'path = "/admin", from = {DENIED}, refuse = 403', OPEN)
    async with scripted(tmp_path, listener=routes) as rig:
        assert (await rig.response_to(get(target, *UNKNOWN[0]))).status == 403
