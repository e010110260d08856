"""An id that a POST returns, in JSON or in `Location`, leads back to the backend that issued it."""

import gzip

import pytest
import trio

from meshlb.core.pins.pin import INQUIRY_BACKEND
from meshlb.native import is_compiled
from tests.runtime.proxy.fast_path.traffic import BY_PYTHON, by_python, exchange, questions_asked
from tests.runtime.proxy.messages import chunk, get, head, ok, ok_chunked, post
from tests.runtime.proxy.rig import Rig, eventually, scripted
from tests.runtime.proxy.wire import Wire

PATH = 'by = "url-path", regex = "^/jobs/([^/]+)"'
LEARNS = f'sticky = [{{ {PATH}, learn = "job.id" }}]'
BODY = b'{"job": {"id": "a:1"}}'
FOLLOW_UP = get(b"/jobs/a%3A1/log")
EVENTS = head(b"HTTP/1.1 200 OK", b"Content-Type: text/event-stream", b"Transfer-Encoding: chunked")

in_c_and_python = pytest.mark.parametrize("field", [b"X-Any: 1", BY_PYTHON])


def response(status: int, body: bytes = b"", *fields: bytes) -> bytes:
    return head(b"HTTP/1.1 %d Any" % status, b"Content-Length: %d" % len(body), *fields) + body


def pinned(rig: Rig) -> list[str]:
    return [pin.backend for pin in rig.table.pins.values() if pin.backend != INQUIRY_BACKEND]


def counted(rig: Rig, outcome: str) -> int:
    return rig.plane.pools["app"].connector.meter.counts().get(outcome, 0)


async def connected(rig: Rig) -> tuple[Wire, Wire, Wire]:
    """Return a client, and its connections to s1 and s2. The next turn is that of s1."""
    client, backends = await rig.client(), []
    for name in ("s1", "s2"):
        await client.say(get())
        backends.append(await rig.accept_request(name))
        await backends[-1].answer(client)
    return client, *backends


RESPONSES = {
    "whole": response(202, BODY),
    "chunks": ok_chunked(BODY[:9], BODY[9:]),
    "gzip": ok(gzip.compress(BODY), b"Content-Encoding: gzip"),
    "gzip in two members": ok(
        gzip.compress(BODY[:3]) + gzip.compress(BODY[3:]), b"Content-Encoding: gzip"
    ),
    "event": EVENTS + chunk(b"data: %b\n\n" % BODY) + chunk(b""),
    "location": response(201, b"{}", b"Location: /jobs/a:1"),
}


@in_c_and_python
@pytest.mark.parametrize("form", RESPONSES)
async def test_follow_ups_reach_the_backend_that_returned_the_id(tmp_path, form, field):
    async with scripted(tmp_path, "s1", "s2", pool=LEARNS) as rig:
        client, s1, _ = await connected(rig)
        await exchange(client, s1, post(b"", field), RESPONSES[form])
        assert pinned(rig) == ["s1"]
        assert counted(rig, "absent" if form == "location" else "found") == 1
        for request in (FOLLOW_UP, get(b"/jobs/a:1")):
            await exchange(client, s1, request)


@pytest.mark.parametrize(
    ("rule", "follow_up"),
    [
        ('by = "query", name = "job"', get(b"/?job=a%3a1")),
        ('by = "header", name = "X-Job"', get(b"/", b"X-Job: a:1")),
        ('by = "header", name = "X-Job", ignore_case = true', get(b"/", b"X-Job: A:1")),
        (f"{PATH}, shared = true", FOLLOW_UP),
    ],
)
async def test_a_key_has_no_pin_until_a_backend_issues_it(tmp_path, rule, follow_up):
    rules = f'sticky = [{{ {rule}, learn = "job.id" }}]'
    async with scripted(tmp_path, "s1", "s2", pool=rules) as rig:
        client, s1, s2 = await connected(rig)
        for backend in (s1, s2, s1):
            await exchange(client, backend, follow_up, ok(b"", b"X-Job: a:1"))
        assert (pinned(rig), len(rig.table.claims)) == ([], 1)
        await exchange(client, s2, post(b""), ok(BODY))
        for _ in range(2):
            await exchange(client, s2, follow_up)


@in_c_and_python
async def test_the_next_rule_decides_on_an_unknown_key_only_until_it_is_issued(tmp_path, field):
    rules = LEARNS.replace("}]", '}, { by = "header", name = "X-User" }]')
    async with scripted(tmp_path, "s1", "s2", pool=rules) as rig:
        client, s1, s2 = await connected(rig)
        request = get(b"/jobs/a:1", b"X-User: ann", field)
        for _ in range(3):
            await exchange(client, s1, request)
        await exchange(client, s2, post(b""), ok(BODY))
        await exchange(client, s2, request)


@in_c_and_python
async def test_only_a_successful_post_without_a_pinned_key_is_read(tmp_path, field):
    async with scripted(tmp_path, pool=LEARNS) as rig:
        client, backend = await rig.asked(get(b"/", field))
        await backend.say(ok(BODY))
        await client.message()
        await exchange(client, backend, post(b"", field), response(203, BODY))
        _, got = await exchange(client, backend, post(b"", field), ok(BODY[:-4]))
        assert (got.body, counted(rig, "unreadable"), pinned(rig)) == (BODY[:-4], 1, [])
        await exchange(client, backend, post(b"", field), ok(BODY))
        other = ok(BODY.replace(b"1", b"2"))
        await exchange(client, backend, post(b"", field, path=b"/jobs/a:1"), other)
        assert pinned(rig) == ["s1"]


@pytest.mark.skipif(not is_compiled(), reason="the native part was not compiled")
async def test_a_post_with_a_known_id_stays_in_c(tmp_path):
    async with scripted(tmp_path, "s1", "s2", pool=LEARNS) as rig:
        client, s1, _ = await connected(rig)
        by_python(rig)
        await exchange(client, s1, post(b""), ok(BODY))
        await exchange(client, s1, FOLLOW_UP)
        with questions_asked() as names:
            await exchange(client, s1, post(b"{}", path=b"/jobs/a:1/stop"), ok(b"{}"))
        assert (names, by_python(rig)) == ([], {})


@in_c_and_python
@pytest.mark.parametrize("form", ["whole", "event"])
async def test_the_client_gets_an_id_only_once_its_pin_is_agreed(tmp_path, form, field):
    async with scripted(tmp_path, "s1", "s2", pool=LEARNS) as rig:
        client, s1, _ = await connected(rig)
        rig.table.answers = trio.Event()
        await client.ask(s1, post(b"", field))
        if form == "event":  # The head of a stream does not wait for its first event.
            await s1.say(EVENTS)
            await client.head()
        await s1.say(RESPONSES[form].removeprefix(EVENTS))
        await eventually(lambda: bool(rig.table.claims))
        await client.silent()
        rig.table.answers.set()
        await client.until(BODY)


async def test_each_unknown_id_of_a_request_is_asked_about_under_another_key(tmp_path):
    rules = LEARNS.replace("}]", '}, { by = "query", name = "task", learn = "task" }]')
    async with scripted(tmp_path, pool=rules) as rig:
        client, backend = await rig.asked(get(b"/jobs/a:1?task=7"))
        await backend.answer(client)
        await exchange(client, backend, post(b""), ok(BODY))
        assert [each.backend for each in rig.table.pins.values()] == [
            INQUIRY_BACKEND,
            INQUIRY_BACKEND,
            "s1",
        ]


async def test_a_strict_minority_does_not_guess_the_backend_of_an_unknown_id(tmp_path):
    async with scripted(tmp_path, pool=LEARNS) as rig:
        rig.record()
        rig.table.refuses = True
        assert (await rig.response_to(FOLLOW_UP)).status == 503


@in_c_and_python
async def test_a_client_with_an_unknown_id_gets_the_cookie_of_the_next_rule(tmp_path, field):
    async with scripted(tmp_path, pool=LEARNS.replace("}]", '}, { by = "cookie" }]')) as rig:
        rig.record()
        cookies = {(await rig.response_to(get(b"/jobs/7", field))).cookie for _ in range(3)}
        assert len(cookies) == 3


@in_c_and_python
async def test_a_second_issuer_is_counted_and_moves_no_pin(tmp_path, field):
    async with scripted(tmp_path, "s1", "s2", pool=LEARNS) as rig:
        client, s1, s2 = await connected(rig)
        for backend in (s1, s2, s1):
            await exchange(client, backend, post(b"", field), ok(BODY))
        assert (pinned(rig), counted(rig, "duplicate")) == (["s1"], 1)


@in_c_and_python
@pytest.mark.parametrize(
    ("status", "balance", "pins"),
    [
        (201, "round-robin", ["s1"]),
        (202, "least-connections", ["s1"]),
        (201, None, ["s1"]),
        (303, "round-robin", []),
        (201, "rendezvous", []),
    ],
)
async def test_a_rule_without_options_learns_a_created_key(tmp_path, status, balance, pins, field):
    line = f'balance = "{balance}"' if balance else ""
    pool = f"{line}\nsticky = [{{ {PATH} }}]"
    async with scripted(tmp_path, pool=pool, takes_turns=False) as rig:
        client, backend = await rig.asked(get())
        await backend.answer(client)
        created = response(status, b"", b"Location: http://shop/jobs/7")
        await exchange(client, backend, post(b"", field), created)
        assert pinned(rig) == pins
