"""Which client of a forward proxy may go where, and how often."""

import base64
import socket
from typing import Any

import bcrypt
import pytest
import trio

from tests.runtime.proxy.listeners.forward_proxy import (
    Names,
    connect,
    forwarding,
    port_of,
    refused,
    tunnel,
)
from tests.runtime.proxy.listeners.proxy_headers import EXPECTS_PROXY
from tests.runtime.proxy.messages import head
from tests.runtime.proxy.rig import Rig, eventually
from tests.runtime.proxy.wire import Origin

ANN, BOB = (
    b"Proxy-Authorization: Basic " + base64.b64encode(each) for each in (b"ann:x", b"bob:x")
)
USERS = 'users_file = "users"\n'
HERE = '["*.test:*", "127.0.0.1:*"]'
SERVFAIL = socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")


@pytest.fixture
def names(tmp_path) -> Names:
    write_users(tmp_path)
    found = Names()
    found.answers = {name: [["127.0.0.1"]] for name in ("a.test", "b.test")}
    return found


def write_users(folder) -> None:
    hashed = bcrypt.hashpw(b"x", bcrypt.gensalt(4)).decode()
    (folder / "users").write_text(f"ann:{hashed}\nbob:{hashed}\n")


def get(rig: Rig, *fields: bytes, path: bytes = b"/") -> bytes:
    return head(b"GET http://a.test:%d%b HTTP/1.1" % (port_of(rig), path), b"Host: a", *fields)


async def test_users_and_networks_reach_only_their_own_destinations(tmp_path, names):
    rules = """access = [
        { users = ["ann"], allow = ["a.test:*", "127.0.0.1:*"] },
        { from = ["10.0.0.0/8"], allow = ["a.test:*", "127.0.0.1:*"] },
        { from = ["127.0.0.0/8"], allow = ["b.test:*", "127.0.0.1:*"], anonymous = true },
    ]"""
    async with forwarding(tmp_path, names, "[]", options=USERS + rules) as rig:
        assert await refused(rig, connect(rig, "a.test", BOB)) == 403
        assert await refused(rig, connect(rig, "a.test")) == 407
        assert not names.asked
        await tunnel(rig, connect(rig, "a.test", ANN))
        await tunnel(rig, connect(rig, "b.test"))


async def test_an_allowed_connect_gives_no_right_to_another_user_or_address(tmp_path, names):
    rules = 'access = [{ users = ["ann"], from = ["192.0.2.1/32"], allow = ["127.0.0.1:*"] }]'
    rules += f"\n{EXPECTS_PROXY}"
    near, far = (b"PROXY TCP4 192.0.2.%d 192.0.2.9 5000 80\r\n" % each for each in (1, 2))
    async with forwarding(tmp_path, names, "[]", options=USERS + rules) as rig:
        allowed = connect(rig, "127.0.0.1", ANN)
        await tunnel(rig, near + allowed)
        assert await refused(rig, far + allowed) == 403
        assert await refused(rig, near + connect(rig, "127.0.0.1", BOB)) == 403
        await rig.reload(('"ann"', '"bob"'))
        assert await refused(rig, near + allowed) == 403


async def test_an_idle_connection_of_another_user_gives_no_right_to_its_address(tmp_path, names):
    rules = f'access = [{{ users = ["ann"], allow = {HERE} }}]'
    async with forwarding(tmp_path, names, '["a.test:*"]', options=USERS + rules) as rig:
        client = await rig.exchange(get(rig, ANN))
        await (await rig.accept_request("there")).answer(client, b"private")
        assert (await client.response_to(get(rig, BOB))).status == 403


async def test_a_denied_network_refuses_its_names_also_behind_a_parent(tmp_path, names):
    parent = Origin()
    rules = f'parent = "http://127.0.0.1:{parent.port}"\naccess = [{{ deny = ["127.0.0.9:*"] }}]'
    names.answers["a.test"] = [["127.0.0.1", "127.0.0.9"]]
    async with forwarding(tmp_path, names, HERE, options=rules) as rig:
        rig.origins["parent"] = parent
        assert await refused(rig, connect(rig, "a.test")) == 403
        await rig.exchange(connect(rig, "unknown.test"))
        await rig.accept_request("parent")


async def test_expressions_see_the_decoded_path_and_refuse_a_long_one(tmp_path, names):
    rules = "access = [{ path_regex = ['exe$'], deny = ['*:*'] }, { deny = ['127.0.0.9:*'] }]"
    async with forwarding(tmp_path, names, HERE, options=rules) as rig:
        assert await refused(rig, get(rig, path=b"/a.%65xe")) == 403
        assert await refused(rig, get(rig, path=b"/" * 8_193)) == 414
        client = await rig.exchange(get(rig, path=b"/" * 8_192))
        await (await rig.accept_request("there")).answer(client, b"fine")


@pytest.mark.parametrize("denied", ["a.test:*", "127.0.0.0/8:*"])
async def test_a_reload_ends_only_the_tunnels_that_have_lost_their_right(tmp_path, names, denied):
    async with forwarding(tmp_path, names, HERE, options=USERS + "#more") as rig:
        ann, there = await tunnel(rig, connect(rig, "a.test", ANN))
        bob, _ = await tunnel(rig, connect(rig, "a.test", BOB))
        write_users(tmp_path)  # The same passwords have other hashes.
        rule = f'access = [{{ users = ["bob"], deny = ["{denied}"] }}]\n#more'
        await rig.reload(("#more", rule))
        assert await bob.broken() == b""
        await ann.pass_to(there, b"still")
        await rig.reload(("#more", 'not_from = ["127.0.0.0/8"]'))
        assert await ann.broken() == b""
        await (await rig.client()).ended()


async def test_a_reload_judges_an_upgraded_request_by_its_own_method(tmp_path, names):
    rules = 'access = [{ method = ["PUT"], deny = ["*:*"] }]'
    upgrade = b"Connection: Upgrade", b"Upgrade: websocket"
    key = b"Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==", b"Sec-WebSocket-Version: 13"
    accept = b"Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo="
    async with forwarding(tmp_path, names, HERE, options=rules) as rig:
        connected, _ = await tunnel(rig, connect(rig, "a.test"))
        client = await rig.exchange(get(rig, *upgrade, *key))
        there = await rig.accept_request("there")
        await there.say(head(b"HTTP/1.1 101 Switching Protocols", *upgrade, accept))
        assert (await client.message()).status == 101
        await rig.reload(("PUT", "CONNECT"))
        assert await connected.broken() == b""
        await there.pass_to(client, b"\x81\x01a")


@pytest.mark.parametrize("by", ["client", "user"])
async def test_requests_beyond_the_limit_get_429_also_after_a_reload(tmp_path, names, by):
    limit = f'request_limit = {{ requests = 1, per = "1d", by = "{by}" }}'
    async with forwarding(tmp_path, names, HERE, options=USERS + limit) as rig:
        await tunnel(rig, connect(rig, "a.test", ANN))
        assert await refused(rig, connect(rig, "a.test", ANN)) == 429
        await rig.reload(("*.test", "a.test"))
        assert await refused(rig, get(rig, ANN)) == 429
        assert await refused(rig, get(rig)) == (429 if by == "client" else 407)
        if by == "user":
            await tunnel(rig, connect(rig, "a.test", BOB))


class UnsteadyNames(Names):
    """Name servers that can fail, and that answer only once `may_answer` is set."""

    def __init__(self) -> None:
        super().__init__()
        self.answers = {"a.test": [["127.0.0.1"]]}
        self.failure: Exception | None = None
        self.is_asked, self.may_answer = trio.Event(), trio.Event()

    async def getaddrinfo(self, host: Any, port: Any, *_: object, **__: object) -> Any:
        self.is_asked.set()
        await self.may_answer.wait()
        if self.failure is not None:
            raise self.failure
        return await super().getaddrinfo(host, port)


@pytest.mark.parametrize("failure", [SERVFAIL, RuntimeError("can't start new thread")])
async def test_a_failed_look_up_opens_no_denied_network_behind_a_parent(tmp_path, failure):
    parent, names = Origin(), UnsteadyNames()
    names.failure = failure
    names.may_answer.set()
    rules = f'parent = "http://127.0.0.1:{parent.port}"\naccess = [{{ deny = ["127.0.0.1:*"] }}]'
    async with forwarding(tmp_path, names, HERE, options=rules) as rig:
        rig.origins["parent"] = parent
        assert await refused(rig, connect(rig, "a.test")) == 502


async def test_a_client_keeps_its_allowed_address_while_look_ups_fail(tmp_path):
    names = UnsteadyNames()
    names.may_answer.set()
    rules = 'access = [{ deny = ["*:*"], unless = [{ to = ["127.0.0.1:*"] }] }]'
    async with forwarding(tmp_path, names, HERE, options=rules) as rig:
        await tunnel(rig, connect(rig, "a.test"))
        names.failure = SERVFAIL
        await tunnel(rig, connect(rig, "a.test"))


async def test_a_user_who_is_removed_during_a_look_up_keeps_no_tunnel(tmp_path):
    write_users(tmp_path)
    names, rules = UnsteadyNames(), 'access = [{ deny = ["127.0.0.9:*"] }]'
    async with forwarding(tmp_path, names, HERE, options=USERS + rules) as rig:
        client = await rig.exchange(connect(rig, "a.test", BOB))
        await names.is_asked.wait()
        (tmp_path / "users").write_text("nobody:!\n")
        await rig.reload()
        names.may_answer.set()
        assert (await client.message()).status == 407


async def test_a_denied_network_is_also_denied_through_nat64(tmp_path, names):
    parent = Origin()
    rules = f'parent = "http://127.0.0.1:{parent.port}"\naccess = [{{ deny = ["11.0.0.0/8:*"] }}]'
    async with forwarding(tmp_path, names, '["*:*"]', options=rules) as rig:
        rig.origins["parent"] = parent
        assert await refused(rig, connect(rig, "[64:ff9b::b00:1]")) == 403


@pytest.mark.parametrize("is_removed", [True, False])
async def test_a_reload_applies_to_a_password_that_is_being_checked(tmp_path, names, is_removed):
    path = tmp_path / "users"
    async with forwarding(tmp_path, names, HERE, options=USERS) as rig:
        threads = rig.plane._resources.forward_routes["web"].users._threads
        threads.total_tokens = 1
        async with threads:
            client = await rig.exchange(connect(rig, "a.test", BOB))
            await eventually(lambda: threads.statistics().tasks_waiting)
            path.write_text("nobody:!\n" + ("" if is_removed else path.read_text()))
            await rig.reload()
        assert (await client.head()).status == (407 if is_removed else 200)


async def test_a_denial_also_applies_to_anonymous_clients_and_to_each_request(tmp_path, names):
    rules = f"""access = [
        {{ path_regex = ["exe$"], deny = ["*:*"] }},
        {{ allow = {HERE}, anonymous = true }},
    ]"""
    async with forwarding(tmp_path, names, "[]", options=USERS + rules) as rig:
        client = await rig.exchange(get(rig))
        await (await rig.accept_request("there")).answer(client)
        assert (await client.response_to(get(rig, path=b"/a.exe"))).status == 407
