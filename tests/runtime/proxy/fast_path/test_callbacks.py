"""A remembered decision serves only requests with the facts that it was made from."""

import math

import pytest

from meshlb.core.protocols.proxy_protocol import write_header
from meshlb.proxy.decision_cache.decisions import CALLBACK_KEY_BYTES_MAX
from meshlb.proxy.fast_path import callbacks
from tests.runtime.proxy.listeners.proxy_headers import BY_TLS, ENDS, EXPECTS_PROXY, V2
from tests.runtime.proxy.messages import get
from tests.runtime.proxy.rig import Rig, eventually, scripted
from tests.runtime.proxy.sticky import BY_COOKIE

BY_PLAIN_TEXT = write_header(V2, ENDS)
HTTPS, HTTP = b"X-Forwarded-Proto: https", b"X-Forwarded-Proto: http"
OFFICE, OUTSIDE = b"X-Forwarded-For: 10.1.2.3", b"X-Forwarded-For: 203.0.113.9"


def routes(*tables: str) -> str:
    return "routes = [" + ", ".join(f"{{ {table} }}" for table in tables) + "]\n"


async def status_of(rig: Rig, request: bytes) -> int:
    return (await rig.response_to(request)).status


async def begin_session(rig: Rig, path: bytes, *fields: bytes, header: bytes = b"") -> bytes:
    """Return the Cookie field of a session that has been used for `path`."""
    first = await rig.response_to(header + get(path, *fields))
    cookie = b"Cookie: " + first.cookie
    for _ in range(2):
        assert await status_of(rig, header + get(path, cookie, *fields)) == 200
    return cookie


@pytest.mark.parametrize("order", ["", "first_route_wins = true\n"])
@pytest.mark.parametrize(
    ("tables", "other"),
    [
        (('from = ["10.0.0.0/8"], pool = "app"', "refuse = 403"), (OUTSIDE, HTTPS)),
        (('not_from = ["10.0.0.0/8"], refuse = 403',), (OUTSIDE, HTTPS)),
        (('scheme = "https", pool = "app"', "refuse = 403"), (OFFICE, HTTP)),
        (('scheme = "http", refuse = 403',), (OFFICE, HTTP)),
    ],
)
async def test_each_client_of_a_trusted_proxy_is_judged_by_what_the_proxy_reports(
    tmp_path, order, tables, other
):
    listener = order + 'trusted_proxies = ["127.0.0.1"]\n' + routes(*tables)
    async with scripted(tmp_path, sticky=BY_COOKIE, listener=listener) as rig:
        rig.record()
        cookie = await begin_session(rig, b"/", OFFICE, HTTPS)
        assert await status_of(rig, get(b"/", cookie, *other)) == 403


async def test_the_scheme_in_a_proxy_header_holds_only_for_its_connection(tmp_path):
    listener = f"{EXPECTS_PROXY}\n" + routes('scheme = "http", refuse = 403')
    async with scripted(tmp_path, sticky=BY_COOKIE, listener=listener) as rig:
        rig.record()
        cookie = await begin_session(rig, b"/", header=BY_TLS)
        for fields in ([cookie], []):
            assert await status_of(rig, BY_PLAIN_TEXT + get(b"/", *fields)) == 403


async def test_a_refusal_is_not_repeated_to_a_connection_with_another_scheme(tmp_path, unhurried):
    limited = 'scheme = "https", pool = "app", limit = { requests = 1, per = "1h" }'
    listener = f"{EXPECTS_PROXY}\n" + routes(limited)
    async with scripted(tmp_path, sticky=BY_COOKIE, listener=listener) as rig:
        rig.record()
        statuses = [await status_of(rig, by + get()) for by in (BY_TLS, BY_TLS, BY_PLAIN_TEXT)]
        assert statuses == [200, 429, 200]


async def test_a_known_session_does_not_open_a_place_without_a_route(tmp_path):
    listener = routes('path = "/public", pool = "app"')
    async with scripted(tmp_path, sticky=BY_COOKIE, listener=listener) as rig:
        await rig.reload(('pool = "app"\nroutes', "routes"))
        rig.record()
        cookie = await begin_session(rig, b"/public")
        assert await status_of(rig, get(b"/private", cookie)) == 404


async def test_a_decision_from_before_a_reload_is_not_remembered_after_it(tmp_path):
    listener = routes('path = "/admin", pool = "app"')
    pool = "max_connections = 1"
    async with scripted(tmp_path, sticky=BY_COOKIE, listener=listener, pool=pool) as rig:
        first, backend = await rig.asked()
        cookie = b"Cookie: " + (await backend.answer(first)).cookie
        await first.ask(backend, get())
        waiting = await rig.exchange(get(b"/admin", cookie))
        await eventually(lambda: bool(rig.backend().capacity.waiting))
        await rig.reload(('"/admin", pool = "app"', '"/admin", refuse = 403'))
        await backend.answer(first)
        await backend.message()
        await backend.answer(waiting, b"", b"Connection: close")
        rig.record()
        assert await status_of(rig, get(b"/admin", cookie)) == 403


async def test_the_answer_to_a_very_long_question_is_not_remembered(rig: Rig):
    context = rig.plane.stream_listeners[0].context
    for key in (b"short", bytes(CALLBACK_KEY_BYTES_MAX + 1)):
        assert (
            callbacks.run_callback(
                context, None, get(), b"127.0.0.1", False, lambda *_: (math.inf, "yes"), key
            )
            == "yes"
        )
    assert len(context.cache.decisions.callback_results) == 1
