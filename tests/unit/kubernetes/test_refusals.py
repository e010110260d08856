"""What a node does when the API server refuses a read or a write; the time is virtual."""

import json
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from itertools import cycle, pairwise
from pathlib import Path

import httpx
import pytest
import trio
from trio.testing import MockClock

from meshlb.kubernetes.api import (
    CONNECT_S_MAX,
    PAGE_RETRIES_MAX,
    REASON_CHARACTERS_MAX,
    RETRY_AFTER_S_MAX,
    ApiError,
)
from meshlb.kubernetes.ingresses import IngressFindings
from meshlb.kubernetes.kinds import INGRESS_CLASSES, INGRESSES
from meshlb.kubernetes.mirror import FAULTS_SHOWN_MAX, Mirror, WatchScope, summarize_faults
from meshlb.kubernetes.reports import REQUESTS_MAX, RETRIES_MAX, RETRY_S_MAX, IngressReports
from tests.tasks import running_tasks
from tests.unit.kubernetes.api_server import FakeApiServer, events, is_ready, refusal

pytestmark = pytest.mark.usefixtures("no_threads")

EVERYWHERE: list[WatchScope] = [(INGRESSES, ""), (INGRESS_CLASSES, "")]


@asynccontextmanager
async def mirrored(server: FakeApiServer, places: list[WatchScope]) -> AsyncIterator[Mirror]:
    mirror = Mirror(server, None)
    mirror.permanent.update(places)
    mirror.follow(places)
    async with running_tasks(mirror.run):
        yield mirror


@asynccontextmanager
async def reporting(server: FakeApiServer) -> AsyncIterator[IngressReports]:
    """Report that all objects are rejected."""
    async with mirrored(server, [(INGRESSES, "")]) as mirror, running_tasks() as nursery:
        await mirror.wait_for([(INGRESSES, "")])
        objects = dict(mirror.all(INGRESSES))
        findings = IngressFindings(
            objects=objects, rejected=dict.fromkeys(objects, "ü" * 2_000), notes={}
        )
        reports = IngressReports(mirror, server.settings, "node")
        nursery.start_soon(reports.run, lambda: findings)
        yield reports


@pytest.mark.parametrize("code", [400, 401, 403, 404, 410, 413, 422, 429, 500, 503, 504])
async def test_a_refused_read_removes_no_object_and_is_named(
    autojump_clock: MockClock, tmp_path: Path, code: int
) -> None:
    server = FakeApiServer(tmp_path)
    server.refuse("watch", lambda: events(then=httpx.ReadError("cut")))
    async with mirrored(server, EVERYWHERE) as mirror:
        await mirror.wait_for(EVERYWHERE)
        await trio.sleep(0.01)  # Both watches have been cut now, so the next requests are lists.
        server.refuse("", lambda: refusal(code))
        await trio.sleep(20)
        assert [len(list(mirror.all(kind))) for kind, _ in EVERYWHERE] == [2, 2]
        for kind, _ in EVERYWHERE:
            assert f"cannot list {kind.plural}: the API server answered {code}" in mirror.fault
        server.answer = None
        await trio.sleep(5)
        assert mirror.fault == ""


@pytest.mark.parametrize(
    ("response", "pause_s"),
    [
        (lambda: refusal(429, "7"), 7),
        (lambda: refusal(504, retryAfterSeconds=7), 7),
        (lambda: httpx.Response(503, text="busy", headers={"Retry-After": "7"}), 7),
        (lambda: refusal(429, "9" * 400), RETRY_AFTER_S_MAX),
    ],
)
@pytest.mark.parametrize("part", ["limit", "continue", "watch"])
async def test_a_read_is_repeated_when_the_server_says(
    autojump_clock: MockClock,
    tmp_path: Path,
    response: Callable[[], httpx.Response],
    pause_s: int,
    part: str,
) -> None:
    server = FakeApiServer(tmp_path)
    server.refuse(part, response)
    async with mirrored(server, [(INGRESSES, "")]):
        await trio.sleep(2.5 * pause_s)
    assert [round(b - a) for a, b in pairwise(server.times(part))] == [pause_s] * 2
    if part == "continue" or (part == "watch" and response().status_code == 429):
        assert len(server.times("limit")) - len(server.times("continue")) == 1


@pytest.mark.parametrize(
    "response",
    [
        lambda: events({"type": "ERROR", "object": {"code": 410}}),
        lambda: events({"type": "ERROR", "object": {"code": 504, "details": None}}),
        lambda: events(b'{"type": "DELE', then=httpx.RemoteProtocolError("cut")),
        lambda: refusal(410),
    ],
)
async def test_a_broken_watch_is_followed_by_a_list(
    autojump_clock: MockClock, tmp_path: Path, response: Callable[[], httpx.Response]
) -> None:
    server, responses = FakeApiServer(tmp_path), iter([response()])
    server.refuse("watch", lambda: next(responses, None))
    async with mirrored(server, [(INGRESSES, "")]) as mirror:
        await mirror.wait_for([(INGRESSES, "")])
        server.names.pop()
        await trio.sleep(1)
        assert ([name for name, _ in mirror.all(INGRESSES)], mirror.fault) == (server.names, "")


async def test_an_overloaded_watch_resumes_after_its_last_event(
    autojump_clock: MockClock, tmp_path: Path
) -> None:
    bookmark = {"type": "BOOKMARK", "object": {"metadata": {"resourceVersion": "9"}}}
    responses = iter([events(bookmark, {"type": "ERROR", "object": {"code": 429}})])
    server = FakeApiServer(tmp_path)
    server.refuse("watch", lambda: next(responses, None))
    async with mirrored(server, [(INGRESSES, "")]) as mirror:
        await trio.sleep(1)
    assert (server.asked[-1][1].url.params["resourceVersion"], mirror.fault) == ("9", "")


async def test_a_role_without_watch_is_a_steady_fault_and_causes_few_lists(
    autojump_clock: MockClock, tmp_path: Path
) -> None:
    server, faults = FakeApiServer(tmp_path), []

    def response() -> httpx.Response:
        faults.append(mirror.fault)
        return refusal(403)

    server.refuse("watch", response)
    async with mirrored(server, [(INGRESSES, "")]) as mirror:
        await trio.sleep(300)
    assert all(each.startswith("cannot watch ingresses") for each in faults[1:])
    assert 10 < len(faults) < 30


@pytest.mark.parametrize(
    ("part", "is_served", "fault"),
    [
        ("namespaces/b/", True, "cannot list ingresses in b"),
        ("namespaces/", False, "cannot list ingresses in a"),
        ("ingressclasses", True, ""),
    ],
)
async def test_a_node_starts_without_a_refused_namespace_but_not_without_all(
    autojump_clock: MockClock, tmp_path: Path, part: str, is_served: bool, fault: str
) -> None:
    server, places = (
        FakeApiServer(tmp_path),
        [(INGRESSES, "a"), (INGRESSES, "b"), (INGRESS_CLASSES, "")],
    )
    server.refuse(part, lambda: refusal(403))
    async with mirrored(server, places) as mirror:
        assert await is_ready(mirror, places) == is_served
        assert mirror.fault.partition(":")[0] == fault


@pytest.mark.parametrize("code", [400, 401, 403, 409, 413, 422, 429, 500, 503, 504])
async def test_a_refused_status_blocks_no_other_and_is_repeated(
    autojump_clock: MockClock, tmp_path: Path, code: int
) -> None:
    server = FakeApiServer(tmp_path, "a/first a/second b/third")
    server.refuse("first/status", lambda: refusal(code))
    async with reporting(server) as reports:
        await trio.sleep(5)
        assert {"a/ingresses/second/status", "b/ingresses/third/status"} <= server.written
        assert f"the status of the Ingress a/first: the API server answered {code}" in reports.fault
        server.answer = None
        await trio.sleep(40)
        assert ("a/ingresses/first/status" in server.written, reports.fault) == (True, "")


@pytest.mark.parametrize(
    ("response", "is_repeated"),
    [
        *((lambda code=code: refusal(code), True) for code in (400, 403, 413, 422, 429, 500)),
        (lambda: refusal(409), False),
        (lambda: refusal(404), False),
        (lambda: refusal(403, causes=[{"reason": "NamespaceTerminating"}]), False),
    ],
)
async def test_a_refused_event_blocks_no_other_and_is_repeated_if_that_can_help(
    autojump_clock: MockClock,
    tmp_path: Path,
    response: Callable[[], httpx.Response],
    is_repeated: bool,
) -> None:
    server = FakeApiServer(tmp_path)
    server.refuse("a/events", response)
    async with reporting(server) as reports:
        await trio.sleep(10)
        assert ("an Event of the Ingress a/app" in reports.fault) == is_repeated
    assert (len(server.times("a/events")) > 1, len(server.times("b/events"))) == (is_repeated, 1)
    sent = [json.loads(each.content) for _, each in server.asked if each.method == "POST"]
    assert len(sent[0]["message"].encode()) <= 1_024


async def test_a_webhook_that_hangs_holds_up_no_other_namespace(
    autojump_clock: MockClock, tmp_path: Path
) -> None:
    server = FakeApiServer(tmp_path, " ".join([*(f"a/{number}" for number in range(20)), "b/app"]))

    async def answer(request: httpx.Request) -> None:
        if "/namespaces/a/" in request.url.path:
            await trio.sleep_forever()

    server.answer = answer
    async with reporting(server):
        await trio.sleep(1)
    assert server.written == {"b/events", "b/ingresses/app/status"}


async def test_all_writes_wait_when_the_server_says(
    autojump_clock: MockClock, tmp_path: Path
) -> None:
    server = FakeApiServer(tmp_path, "a/first a/second")
    server.refuse("/namespaces/", lambda: refusal(503, "7"))
    async with reporting(server):
        await trio.sleep(20)
    assert [round(b - a) for a, b in pairwise(server.times("/namespaces/"))] == [7, 7]


async def test_a_role_that_refuses_all_writes_gets_few_repeats(
    autojump_clock: MockClock, tmp_path: Path
) -> None:
    server = FakeApiServer(tmp_path, " ".join(f"a/{number}" for number in range(30)))
    server.refuse("/namespaces/", lambda: refusal(403))
    async with reporting(server) as reports:
        await trio.sleep(3.5)
        assert reports.fault.endswith("; and 57 more")
    counts = Counter(round(at) for at in server.times("/namespaces/"))
    assert list(counts.values()) == [60, *[RETRIES_MAX] * 3]


async def test_a_page_that_is_refused_again_and_again_ends_the_list(
    tmp_path, autojump_clock
) -> None:
    server = FakeApiServer(tmp_path)
    server.refuse("continue", lambda: refusal(429, "1"))
    with trio.fail_after(10 * PAGE_RETRIES_MAX), pytest.raises(ApiError, match="429"):
        await server.list("/ingresses", {}, dict)
    assert len(server.times("continue")) == PAGE_RETRIES_MAX + 1


async def test_each_page_of_a_list_has_its_own_retries(tmp_path, autojump_clock) -> None:
    server = FakeApiServer(tmp_path, "a/first a/second a/third a/fourth")
    answers = cycle([*(refusal(429, "1") for _ in range(PAGE_RETRIES_MAX)), None])
    server.refuse("continue", lambda: next(answers))
    items, _ = await server.list("/ingresses", {}, dict)
    assert [item["metadata"]["name"] for item in items] == ["first", "second", "third", "fourth"]


async def test_a_long_reason_of_the_server_is_cut(tmp_path) -> None:
    server = FakeApiServer(tmp_path)
    server.refuse(
        "", lambda: httpx.Response(500, json={"message": "#" * 2 * REASON_CHARACTERS_MAX})
    )
    with pytest.raises(ApiError) as caught:
        await server.list("/ingresses", {}, dict)
    assert str(caught.value).count("#") == REASON_CHARACTERS_MAX


async def test_a_watch_gives_up_soon_after_the_server_should_have_ended_it(
    tmp_path, autojump_clock
) -> None:
    server = FakeApiServer(tmp_path)
    async with mirrored(server, [(INGRESSES, "")]):
        await trio.sleep(1)
    _, watch = server.asked[-1]
    timeouts = watch.extensions["timeout"]
    assert timeouts["read"] == int(watch.url.params["timeoutSeconds"]) + CONNECT_S_MAX
    assert timeouts["connect"] == CONNECT_S_MAX


def test_many_faults_are_counted_rather_than_listed() -> None:
    shown = summarize_faults(map(str, range(FAULTS_SHOWN_MAX + 2))).split("; ")
    assert shown[FAULTS_SHOWN_MAX:] == ["and 2 more"]


async def test_a_server_that_hangs_gets_a_limited_number_of_writes(
    tmp_path, autojump_clock
) -> None:
    server = FakeApiServer(
        tmp_path, " ".join(f"n{number}/app" for number in range(2 * REQUESTS_MAX))
    )

    async def hang(request: httpx.Request) -> None:
        if request.method != "GET":
            await trio.sleep_forever()

    server.answer = hang
    async with reporting(server):
        await trio.sleep(10)
    assert sum(request.method != "GET" for _, request in server.asked) == REQUESTS_MAX


async def test_the_pause_before_a_refused_write_stops_growing(tmp_path, autojump_clock) -> None:
    server = FakeApiServer(tmp_path, "a/app")
    server.refuse("/status", lambda: refusal(403))
    async with reporting(server):
        await trio.sleep(10 * RETRY_S_MAX)
    assert max(b - a for a, b in pairwise(server.times("/status"))) < 2 * RETRY_S_MAX
