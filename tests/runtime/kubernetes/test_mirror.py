"""The copy of objects, before a scripted API server that does what a real one rarely does."""

import json
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from urllib.parse import parse_qsl, urlsplit

import pytest
import trio

from meshlb.config.schema import KubernetesSettings
from meshlb.kubernetes.api import ANSWER_S_MAX, CONNECT_S_MAX, Api, ApiError
from meshlb.kubernetes.kinds import SECRETS, Name
from meshlb.kubernetes.mirror import (
    FRESH_LIST_WAIT_S_MAX,
    RELIST_S_MAX,
    RETRY_S_MAX,
    RETRY_S_MIN,
    Mirror,
)
from tests.fakes.certificates import Authority
from tests.runtime.proxy.rig import PATIENCE_S, eventually
from tests.tasks import running_tasks

PLACE = SECRETS, "shop"


def secret(name: str, value: str = "1", version: str = "1") -> dict[str, Any]:
    metadata = {"namespace": "shop", "name": name, "resourceVersion": version}
    return {"metadata": metadata, "data": {"auth": value, "other": "not kept"}}


def page(*names: str, version: str = "1", more: str = "") -> dict[str, Any]:
    metadata = {"resourceVersion": version, "continue": more}
    return {"metadata": metadata, "items": [secret(name) for name in names]}


class Request:
    """A request that the test answers."""

    def __init__(self, head: str, stream: trio.SSLStream) -> None:
        self.head, self._stream, self.is_over = head, stream, trio.Event()
        self.query = dict(parse_qsl(urlsplit(head.split()[1]).query))

    async def send(self, *lines: Any, status: int = 200, ends: bool = True) -> None:
        body = "".join(json.dumps(each, ensure_ascii=False) + "\n" for each in lines).encode()
        await self._stream.send_all(b"HTTP/1.1 %d X\r\nConnection: close\r\n\r\n" % status)
        for start in range(0, len(body), 50):
            await self._stream.send_all(body[start : start + 50])
        if ends:
            self.is_over.set()


class Server:
    def __init__(self, folder: Path) -> None:
        self.authority = Authority(folder)
        self.present(self.authority)
        self.folder, self.ca, self.token = folder, self.authority.ca, folder / "token"
        self.token.write_text("first")
        self._asked, self._requests = trio.open_memory_channel[Request](10)

    def present(self, authority: Authority) -> None:
        """Give new connections a certificate from `authority`."""
        files = authority.sign("localhost")
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._tls.load_cert_chain(files.cert, files.key)

    async def serve(self, raw: trio.SocketStream) -> None:
        with suppress(trio.BrokenResourceError):
            async with trio.SSLStream(
                raw, self._tls, server_side=True, https_compatible=True
            ) as tls:
                if head := await tls.receive_some():
                    await self._asked.send(request := Request(head.decode(), tls))
                    await request.is_over.wait()

    async def next(self) -> Request:
        return await self._requests.receive()

    def mirror(self, *, path: str = "") -> Mirror:
        options = {"api": self.url + path, "token_file": self.token, "ca_file": self.ca}
        mirror = Mirror(Api(KubernetesSettings.model_construct(**options)), self.folder / "copy")
        mirror.follow([PLACE])
        return mirror


@asynccontextmanager
async def watching(folder: Path) -> AsyncIterator[tuple[Server, Mirror]]:
    server = Server(folder)
    with trio.fail_after(PATIENCE_S):
        async with running_tasks() as nursery:
            listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
            server.url = f"https://localhost:{listeners[0].socket.getsockname()[1]}"
            nursery.start_soon(trio.serve_listeners, server.serve, listeners)
            mirror = server.mirror()
            nursery.start_soon(mirror.run)
            yield server, mirror


def held(mirror: Mirror) -> dict[str, str]:
    return {name.name: kept["auth"] for name, kept in mirror.all(SECRETS)}


async def test_a_list_applies_once_its_last_page_has_come(tmp_path: Path) -> None:
    async with watching(tmp_path) as (server, mirror):
        await (await server.next()).send(page("a", more="token"))
        second = await server.next()
        assert (second.query["continue"], held(mirror)) == ("token", {})
        await second.send({"message": "the token is too old"}, status=410)
        again = await server.next()
        assert again.query.keys().isdisjoint({"continue", "limit"})
        await again.send(page("b", "c", version="7"))
        assert (await server.next()).query["resourceVersion"] == "7"
        assert (held(mirror), mirror.fault) == ({"b": "1", "c": "1"}, "")


async def test_a_watch_goes_on_at_its_bookmark_and_lists_again_when_that_is_gone(
    tmp_path: Path,
) -> None:
    async with watching(tmp_path) as (server, mirror):
        await (await server.next()).send(page("a", "b"))
        await (await server.next()).send(
            {"type": "MODIFIED", "object": secret("a", "line\x85end", "2")},
            {"type": "DELETED", "object": secret("b", version="3")},
            {"type": "BOOKMARK", "object": {"metadata": {"resourceVersion": "9"}}},
        )
        resumed = await server.next()
        assert (resumed.query["resourceVersion"], held(mirror)) == ("9", {"a": "line\x85end"})
        await resumed.send({"type": "ERROR", "object": {"code": 410, "message": "too old"}})
        listing = await server.next()
        assert ("watch" in listing.query, mirror.fault) == (False, "")
        await listing.send(page("c"))
        await eventually(lambda: held(mirror) == {"c": "1"})


async def test_errors_change_nothing_and_a_new_token_is_used_at_once(tmp_path: Path) -> None:
    async with watching(tmp_path) as (server, mirror):
        await (await server.next()).send(page("a"))
        request = await server.next()
        for status, answer, told in (
            (200, {"no": "event"}, "expected a Kubernetes API"),
            (
                403,
                {"message": "User x cannot list secrets"},
                "cannot list secrets in shop: the API server answered 403: User x cannot list"
                " secrets; add that to the role",
            ),
            (401, "<html>", "the token is invalid or has expired"),
        ):
            server.token.write_text(f"after-{status}")
            await request.send(answer, status=status)
            request = await server.next()
            assert f"Bearer after-{status}" in request.head
            assert told in mirror.fault
            assert held(mirror) == {"a": "1"}
        await request.send(page("a"))
        await eventually(lambda: not mirror.fault)


async def test_the_saved_copy_has_only_used_secrets_and_belongs_to_its_server(
    tmp_path: Path,
) -> None:
    async with watching(tmp_path) as (server, mirror):
        await (await server.next()).send(page("used", "unused"))
        await mirror.wait_for([PLACE])
        mirror.use_secrets({Name("shop", "used")})
    (file,) = (tmp_path / "copy").iterdir()
    assert (file.stat().st_mode & 0o777, b"not kept" in file.read_bytes()) == (0o600, False)
    assert held(server.mirror()) == {"used": "1"}
    assert held(server.mirror(path="/another")) == {}
    file.write_bytes(file.read_bytes()[:-9])
    assert held(server.mirror()) == {}


@pytest.mark.parametrize("loses_server", [False, True])
async def test_one_file_has_all_objects_once_the_node_stops_or_loses_the_server(
    tmp_path: Path, loses_server: bool
) -> None:
    names, whole = [f"s{n}" for n in range(20)], tmp_path / "copy/secrets_shop.json"
    async with watching(tmp_path) as (server, mirror):
        mirror.use_secrets({Name("shop", name) for name in [*names, "new"]})
        await (await server.next()).send(page(*names))
        await eventually(whole.exists)
        watch = await server.next()
        await watch.send({"type": "ADDED", "object": secret("new", version="2")})
        await eventually(lambda: "new" in held(server.mirror()))
        assert b'"new"' not in whole.read_bytes()
        if loses_server:
            await (await server.next()).send({}, status=500)
            await eventually(lambda: b'"new"' in whole.read_bytes())
    assert (list(whole.parent.iterdir()), b'"new"' in whole.read_bytes()) == ([whole], True)


@pytest.mark.usefixtures("no_threads")
async def test_a_request_that_the_server_never_answers_fails(tmp_path: Path, mock_clock) -> None:
    async with watching(tmp_path) as (server, mirror):
        await server.next()
        mock_clock.autojump_threshold = 0
        await trio.sleep(ANSWER_S_MAX + 0.01)
        assert "ReadTimeout" in mirror.fault
        mock_clock.autojump_threshold = float("inf")


@pytest.mark.usefixtures("no_threads")
async def test_a_handshake_that_the_server_never_answers_fails(
    tmp_path: Path, autojump_clock
) -> None:
    server = Server(tmp_path)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        server.url = f"https://127.0.0.1:{silent.getsockname()[1]}"
        api = server.mirror().api
        with trio.fail_after(3 * CONNECT_S_MAX), pytest.raises(ApiError, match="ConnectTimeout"):
            await api.create("/", {})
        await api.aclose()


@pytest.mark.usefixtures("no_threads")
async def test_saved_objects_are_used_if_fresh_ones_do_not_come(autojump_clock) -> None:
    mirror = Mirror(SimpleNamespace(), None)
    (collection,) = mirror.follow([PLACE])
    collection.ready.set()
    with trio.fail_after(FRESH_LIST_WAIT_S_MAX + 1):
        await mirror.wait_for([PLACE])


@pytest.mark.usefixtures("no_threads")
async def test_pauses_between_lists_stop_growing_and_are_reset_by_a_lasting_watch(
    autojump_clock,
) -> None:
    listed_at = []

    async def list_nothing(*_):
        listed_at.append(trio.current_time())
        if len(listed_at) == 21:
            scope.cancel()
        return [], "1"

    async def watch(*_):
        if len(listed_at) == 20:
            await trio.sleep(3 * RETRY_S_MAX)
        raise ApiError("the watch broke")

    mirror = Mirror(
        SimpleNamespace(list=list_nothing, watch=watch, aclose=trio.lowlevel.checkpoint), None
    )
    mirror.follow([PLACE])
    with trio.CancelScope() as scope:
        await mirror.run()
    *pauses_s, last_s = (later - earlier for earlier, later in pairwise(listed_at))
    assert RETRY_S_MAX < max(pauses_s) <= RELIST_S_MAX
    assert last_s <= 3 * RETRY_S_MAX + RETRY_S_MIN


async def test_a_retained_object_outlasts_its_deletion_and_a_restart(tmp_path: Path) -> None:
    name = Name("shop", "a")
    async with watching(tmp_path) as (server, mirror):
        mirror.retained.add((SECRETS, name))
        mirror.use_secrets({name})
        await (await server.next()).send(page("a", "b"))
        for version, event in enumerate(("DELETED", "ADDED", "DELETED"), 2):
            events = ({"type": event, "object": secret(n, version=str(version))} for n in "ba")
            await (await server.next()).send(*events)
            await eventually(lambda event=event: bool(mirror.deleted) == (event == "DELETED"))
    assert held(mirror) == held(server.mirror()) == {"a": "1"}


async def test_a_new_ca_is_trusted_once_it_is_in_the_file(tmp_path: Path) -> None:
    async with watching(tmp_path) as (server, mirror):
        await (await server.next()).send(page("a"))
        watch = await server.next()
        renewed = Authority(tmp_path, "renewed")
        server.present(renewed)
        await watch.send()
        await eventually(lambda: "certificate verify failed" in mirror.fault)
        server.ca.write_bytes(renewed.ca.read_bytes())
        assert "/secrets" in (await server.next()).head


async def test_the_known_cas_stay_trusted_while_their_file_is_unusable(tmp_path: Path) -> None:
    async with watching(tmp_path) as (server, mirror):
        await (await server.next()).send(page("a"))
        watch = await server.next()
        server.ca.unlink()
        server.present(Authority(tmp_path, "stranger"))
        await watch.send()
        await eventually(lambda: bool(mirror.fault))
        server.present(server.authority)
        assert "/secrets" in (await server.next()).head
