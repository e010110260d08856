"""The route that a URL takes, asked of listeners that serve."""

import pytest

from meshlb import native
from meshlb.admin.commands.route_lookup import routes_for
from meshlb.cli.inspect import show
from meshlb.native import is_compiled
from tests.runtime.proxy.fast_path.traffic import by_python, warmed_up
from tests.runtime.proxy.messages import get, ok
from tests.runtime.proxy.rig import Rig, scripted
from tests.runtime.proxy.routing.rigs import routed
from tests.runtime.proxy.sticky import BY_COOKIE

SECOND = """
[[listener]]
name = "inner"
bind = "127.0.0.1:0"
pool = "api"
"""


def found(rig: Rig, url: str) -> list[tuple[str, str, str | None]]:
    return [
        (each.listener, each.route, each.pool)
        for each in routes_for(url, rig.plane.stream_listeners)
    ]


async def test_a_url_takes_the_route_that_a_request_takes(tmp_path):
    async with routed(tmp_path) as rig:
        assert found(rig, "http://API.example/x") == [("web", "api.example", "api")]
        assert found(rig, "https://other/%61pi/../api/v1?q=ä") == [("web", "/api", "api")]
        assert found(rig, "http://other/apiary") == [("web", "", "app")]
        (moved,) = routes_for("http://old.example/a b?c", rig.plane.stream_listeners)
        assert (moved.pool, moved.status) == (None, 308)
        assert moved.location == "https://new.example:8443/a%20b?c"
        (closed,) = routes_for("http://a/closed/b", rig.plane.stream_listeners)
        assert (closed.route, closed.pool, closed.status) == ("/closed", None, 403)
        assert closed.location == ""


async def test_a_route_says_whether_it_runs_compiled_and_which_option_prevents_it(tmp_path, capsys):
    guarded = 'routes = [{ path = "/staff", pool = "app", auth = { pool = "app", path = "/who" } }]'
    async with scripted(tmp_path, listener=guarded) as rig:

        def said(url: str) -> str:
            show.routes([*routes_for(url, rig.plane.stream_listeners)])
            return " ".join(capsys.readouterr().out.split())

        assert ("uses the fast path" if is_compiled() else "has no fast path") in said("http://a/")
        assert said("http://a/staff").endswith("the CPU, because of `listener.routes.auth`")


CARRIED = """routes = [
  { path = "/moved", redirect = "/new" },
  { path = "/star/*", redirect = "/new/{1}" },
  { path = "/away/*", redirect = "/{1}" },
  { path = "/closed", refuse = 403 },
  { path = "/fixed", answer.text = "ok" },
  { path = "/file", files = "." },
  { path = "/either", files = ".", pool = "app" },
  { path = "/app", pool = "app", max_body = "9B", compress = true },
]"""


async def test_compiled_agrees_with_the_count_of_requests_that_python_carries(tmp_path):
    (tmp_path / "file").touch()
    (tmp_path / "either").touch()
    async with scripted(tmp_path, listener=CARRIED, sticky=BY_COOKIE) as rig:
        client, backend = await warmed_up(rig, get(), ok())
        for target in (
            *("/app", "/app?EIO=4", "/moved", "/moved/.well-known/acme-challenge/a", "/star/a"),
            *("/star/a..b", "/away/a", "/closed", "/fixed", "/file", "/either"),
        ):
            await client.say(get(target.encode()))
            if target.startswith("/app"):
                await backend.message()
                await backend.say(ok())
            await client.message()
            (view,) = routes_for(f"http://shop{target}", rig.plane.stream_listeners)
            counted = "".join(by_python(rig))
            assert view.python_reason == counted, target
            assert view.compiled is (not counted) or target == "/either"


async def test_each_filter_and_the_action_have_a_line(tmp_path, capsys):
    async with scripted(tmp_path, listener=CARRIED) as rig:
        for url in ("http://a/app", "http://a/fixed"):
            show.routes([*routes_for(url, rig.plane.stream_listeners)])
    said = capsys.readouterr().out
    how = "uses the fast path" if native.is_compiled() else "runs in Python"
    assert f"bodies to 9 bytes\n  compresses responses\n  forwards to the pool app\n  {how}" in said
    assert f"route /fixed → 200\n  answers with 200\n  {how}" in said


async def test_the_port_says_which_listener_if_one_has_it(tmp_path):
    async with routed(tmp_path) as rig:
        await rig.reload(more=SECOND)
        assert [listener for listener, _, _ in found(rig, "http://a/")] == ["web", "inner"]
        inner = rig.plane.addresses["inner"].port
        assert found(rig, f"http://a:{inner}/") == [("inner", "", "api")]


@pytest.mark.parametrize(
    "url", ["", "shop.example", "ftp://a/", "http:///x", "http://a:b/", "http://a b/", "http://[/"]
)
async def test_what_nobody_can_ask_for_is_refused(tmp_path, url):
    async with routed(tmp_path) as rig:
        with pytest.raises(ValueError, match=r"."):
            routes_for(url, rig.plane.stream_listeners)
