"""The traffic of a seed: what clients, backends and the operator do, phase by phase.

A story plays the client and the backend in turn, so it knows which phase an exchange is in. It
must not leave the choice of a backend to chance, so usually only one backend takes new sessions.
"""

import base64
import hashlib
import random
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from tests.peers.twins.clients import HOST, Client, Request
from tests.peers.twins.http1 import Body, Fields, Head, read_head, tunnel_pieces, written_head
from tests.peers.twins.origins import Arrival, Condition
from tests.peers.twins.redis_stories import REDIS_STORIES
from tests.peers.twins.visit import Story, Visit

STORIES_PER_SEED = 3

TWO_BACKENDS = {"a": "well", "b": "well"}

REQUEST_SIZES_BYTES = (0, 0, 10, 9_000)
"""All requests of a story fit into the first window of HTTP/2."""

RESPONSE_SIZES_BYTES = (2, 700, 20_000, 300_000)

PROXY_HEADER = b"PROXY TCP4 192.0.2.7 192.0.2.1 50000 80\r\n"

WEBSOCKET_KEY = "dGhlIHNhbXBsZSBub25jZQ=="
WEBSOCKET_GUID = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11"

STICKY_RULES = {
    "cookie": '{ by = "cookie", name = "{name}" }',
    "app-cookie": '{ by = "app-cookie", name = "sid" }',
    "header": '{ by = "header", name = "X-Session" }',
    "query": '{ by = "query", name = "sid" }',
    "path": '{ by = "path", name = "sid" }',
    "source-ip": '{ by = "source-ip" }',
}


def _framing(visit: Visit, body: bytes) -> Fields:
    choices = [("content-length", str(len(body))), ("transfer-encoding", "chunked")]
    return [visit.chance.choice(choices)] if body else []


def _halves(body: bytes) -> tuple[bytes, bytes]:
    return body[: len(body) // 2], body[len(body) // 2 :]


async def _pass(visit: Visit, step: str, sent: bytes, body: Body) -> None:
    """Check that the other end receives what was sent."""
    visit.expect(step, await visit.see(step, body.take(len(sent))), sent)


async def _send_head(
    visit: Visit, client: Client, method: str, target: str, fields: Fields
) -> Request:
    before = client.connections
    request = await visit.wait("the client connects", client.begin(method, target, fields))
    visit.note(f"new connections of {visit.transport}", client.connections - before)
    await visit.hold("half a head", chance=0.1)
    request.finish_head()
    return request


async def _respond(visit: Visit, request: Request, arrival: Arrival, fields: Fields = ()) -> Head:
    """Send a response in halves, and return its head as the client gets it."""
    content = visit.chance.randbytes(visit.chance.choice(RESPONSE_SIZES_BYTES))
    first, second = _halves(content)
    arrival.send_head("200 OK", [*fields, *_framing(visit, content)])
    arrival.send(first)
    head, body = await visit.wait("the client gets the response", request.response)
    visit.note("the client gets the response", head)
    visit.expect("the status of the response", head.start, "200")
    await _pass(visit, "the client gets half of the response", first, body)
    if await visit.hold_exchange("half a response", chance=0.15):
        request.retire_connection()  # An earlier process closes it behind this response.
    arrival.send(second, is_last=True)
    step = "the client gets the rest of the response"
    visit.expect(step, await visit.see(step, body.rest()), second)
    return head


async def exchange(
    visit: Visit,
    client: Client,
    target: str = "/",
    fields: Fields = (),
    *,
    backend: str = "a",
    response_fields: Fields = (),
) -> Head:
    """Take one request through all its phases, and return the head of the response."""
    content = visit.chance.randbytes(visit.chance.choice(REQUEST_SIZES_BYTES))
    first, second = _halves(content)
    method = "POST" if content else "GET"
    request = await _send_head(visit, client, method, target, [*fields, *_framing(visit, content)])
    if content:
        request.send(first)
    arrival = await visit.arrival("a backend gets the request", request.response)
    visit.expect("the backend of the request", arrival.backend, backend)
    if content:
        await _pass(visit, "the backend gets half of the body", first, arrival.body)
        await visit.hold_exchange("half a body")
        request.send(second, is_last=True)
    step = "the backend gets the rest of the body"
    visit.expect(step, await visit.see(step, arrival.body.rest()), second)
    await visit.hold_exchange("waiting for the backend", chance=0.6 if response_fields else 0.15)
    head = await _respond(visit, request, arrival, response_fields)
    await visit.hold("idle keep-alive")
    return head


async def _refused(visit: Visit, client: Client, status: str) -> None:
    """Send a request that the node answers itself."""
    request = await _send_head(visit, client, "GET", "/", [])
    head, body = await visit.wait("the node answers", request.response)
    visit.note("the node answers", head)
    visit.expect("the status of the node's answer", head.start, status)
    await visit.wait("the client gets the rest of the answer", body.rest())
    await visit.hold("idle keep-alive")


async def browse(visit: Visit) -> None:
    client = visit.client()
    await visit.wait("the client connects", client.connect())
    await visit.hold("connected, before the first request")
    for _ in range(3):
        await exchange(visit, client)


async def pipeline(visit: Visit) -> None:
    """Send two requests at once, and the second again if the first response ends the connection."""
    first, second = (written_head(f"GET /{n} HTTP/1.1", [("host", HOST)]) for n in (1, 2))
    reader, writer = await visit.wait("the client connects", visit.connect())
    writer.write(_halves(PROXY_HEADER)[0])
    await visit.hold_exchange("half a PROXY header")
    writer.write(_halves(PROXY_HEADER)[1] + first + second)
    for is_first in (True, False):
        arrival = await visit.arrival("a backend gets a request")
        await visit.hold_exchange("waiting for the backend, in a pipeline")
        arrival.send_head("204 No Content", [])
        arrival.send(b"", is_last=True)
        head = await visit.see("the client gets a response", read_head(reader))
        if is_first and head.get("connection") == "close":
            reader, writer = await visit.wait("the client connects", visit.connect())
            writer.write(PROXY_HEADER + second)


async def leave_early(visit: Visit) -> None:
    request = await _send_head(visit, visit.client(), "GET", "/", [])
    arrival = await visit.arrival("a backend gets the request", request.response)
    await visit.hold_exchange("waiting for the backend", chance=0.8)
    visit.hang_up()
    await visit.see("the backend sees that the client has left", arrival.reader.read())


async def ask_login_service(visit: Visit) -> None:
    """Let the backend be its own authentication service."""
    client = visit.client()
    for _ in range(2):
        request = await _send_head(visit, client, "GET", "/", [])
        question = await visit.arrival("the login service is asked", request.response)
        await visit.hold_exchange("waiting for the login service", chance=0.6)
        question.send_head("204 No Content", [("remote-user", "ann")])
        question.send(b"", is_last=True)
        arrival = await visit.arrival("a backend gets the request", request.response)
        await _respond(visit, request, arrival)


async def keep_session(rule: str, visit: Visit) -> None:
    """Begin a session at a, and then let only b take new ones: a lost pin shows at once."""
    client = visit.client()
    await visit.set_state("b", "draining")
    issued = {"cookie": [], "source-ip": [], "header": [("x-session", "s3cret")]}
    login = issued.get(rule, [("set-cookie", "sid=s3cret; Path=/")])
    head = await exchange(visit, client, "/login", response_fields=login)
    await visit.set_state("b", "up")
    await visit.set_state("a", "draining")
    target = {"query": "/cart?sid=s3cret", "path": "/cart;sid=s3cret"}.get(rule, "/cart")
    fields = [("x-session", "s3cret")] if rule == "header" else []
    if rule.endswith("cookie"):
        fields = [("cookie", head.get("set-cookie").partition(";")[0])]
    for _ in range(2):
        await exchange(visit, visit.chance.choice([client, visit.client()]), target, fields)
    if rule != "source-ip":
        await exchange(visit, visit.client(), "/newcomer", backend="b")


async def take_turns(visit: Visit) -> None:
    """Record only whether the backend changes, as each node begins its round somewhere else."""
    client, last = visit.client(), ""
    for _ in range(4):
        request = await _send_head(visit, client, "GET", "/", [])
        arrival = await visit.wait(
            "a backend gets the request", visit.next_arrival(request.response)
        )
        visit.note("round robin picks another backend", arrival.backend != last)
        last = arrival.backend
        await _respond(visit, request, arrival)
        await visit.hold("within a round of round robin")


async def queue(visit: Visit) -> None:
    first = await _send_head(visit, visit.client(), "GET", "/first", [])
    arrival = await visit.arrival("the backend gets the first request", first.response)
    await visit.hold_exchange("a backend at max_connections")
    second = await _send_head(visit, visit.client(), "GET", "/second", [])
    await visit.until_backend("a", "waiting", 1)
    await visit.hold_exchange("waiting in a queue", chance=0.8)
    await _respond(visit, first, arrival)
    arrival = await visit.arrival("the backend gets the queued request", second.response)
    await _respond(visit, second, arrival)


async def _talk(
    visit: Visit, send: Callable[[bytes], None], received: Body, arrival: Arrival
) -> None:
    """Send binary frames of WebSocket in both directions, each in halves."""
    for _ in range(3):
        payload = visit.chance.randbytes(visit.chance.randrange(2, 126))
        upstream = bytes([0x82, 0x80 | len(payload), 0, 0, 0, 0]) + payload
        downstream = bytes([0x82, len(payload)]) + payload
        for phase, up, down in zip(
            ("half a frame", "an idle tunnel"), _halves(upstream), _halves(downstream), strict=True
        ):
            send(up)
            arrival.send(down)
            await _pass(visit, "the backend receives through the tunnel", up, arrival.body)
            await _pass(visit, "the client receives through the tunnel", down, received)
            await visit.hold(phase)


async def websocket(visit: Visit) -> None:
    fields = [("connection", "Upgrade"), ("upgrade", "websocket"), ("sec-websocket-version", "13")]
    fields += [("sec-websocket-key", WEBSOCKET_KEY), ("x-session", "s3cret")]
    request = await _send_head(visit, visit.client(), "GET", "/chat", fields)
    arrival = await visit.arrival("a backend gets the handshake", request.response)
    await visit.hold_exchange("waiting for the backend's 101")
    proof = hashlib.sha1((arrival.head.get("sec-websocket-key") + WEBSOCKET_GUID).encode())
    accept = ("sec-websocket-accept", base64.b64encode(proof.digest()).decode())
    arrival.send_head("101 Switching Protocols", [*fields[:2], accept])
    head, received = await visit.wait("the client gets the handshake", request.response)
    visit.note("the client gets the handshake", head)
    await _talk(visit, request.send, received, arrival)
    arrival.writer.close()
    await visit.see("the client sees the end of the tunnel", received.rest())


async def tcp_tunnel(visit: Visit) -> None:
    reader, writer = await visit.wait("the client connects", visit.connect())
    writer.write(written_head("HELLO backend", []))  # By this a backend tells it from a probe.
    arrival = await visit.arrival("a backend gets the connection")
    received = Body(tunnel_pieces(reader))
    await _talk(visit, writer.write, received, arrival)
    if writer.can_write_eof():
        writer.write_eof()
        await visit.see("the backend sees the client's end", arrival.body.rest())
        await visit.hold("a half-closed tunnel")
    arrival.send(b"goodbye")
    arrival.writer.close()
    step = "the client gets the last bytes"
    visit.expect(step, await visit.see(step, received.rest()), b"goodbye")


async def exceed_rate(visit: Visit) -> None:
    """Use up the limit between two disturbances: processes tell each other of requests late."""
    client = visit.client()
    await visit.until_calm()
    for _ in range(2):
        request = await visit.wait("the client connects", client.begin("GET", "/", []))
        request.finish_head()
        arrival = await visit.arrival("a backend gets the request", request.response)
        arrival.send_head("204 No Content", [])
        arrival.send(b"", is_last=True)
        await visit.wait("the client gets the response", request.response)
    await visit.hold("a rate limit that is used up", chance=0.8)
    for _ in range(2):
        await _refused(visit, client, "429")


async def change_condition(condition: Condition, visit: Visit) -> None:
    """Change how b answers probes; `rise` and `fall` are too high for that to change its state."""
    was_down = visit.story.backends["b"] == "failing"
    if not was_down:
        await visit.set_state("a", "draining")
    visit.origins["b"].condition = condition
    for _ in range(2):
        await visit.hold(f"a backend that is now {condition}", chance=0.8)
        await exchange(visit, visit.client(), backend="a" if was_down else "b")


async def maintain(visit: Visit) -> None:
    client = visit.client()
    await exchange(visit, client)
    await visit.set_state("a", "maintenance")
    await visit.hold("a backend in maintenance", chance=0.8)
    await _refused(visit, client, "503")
    await visit.set_state("a", "up")
    await exchange(visit, client)


async def fail_requests(count: int, visit: Visit) -> None:
    """Have b cut so many requests in a row, after which it rests."""
    for left in reversed(range(count)):
        await visit.until_calm()  # An earlier process does not report failures.
        await visit.set_state("a", "draining")
        begun = visit.client().begin("POST", "/", [("content-length", "1")])
        request = await visit.wait("the client connects", begun)
        request.finish_head()
        request.send(b"x", is_last=True)
        arrival = await visit.arrival("a backend gets the request", request.response)
        await visit.see("the backend gets the body", arrival.body.rest())
        await visit.set_state("a", "up")  # Otherwise the pool could not do without b.
        arrival.writer.close()
        head, _ = await visit.wait("the client gets an error", request.response)
        visit.expect("the status of the error", head.start, "502")
        if left:
            await visit.hold("a backend that has failed a request", chance=0.8)
    await visit.until_backend("b", "state", "down")
    await visit.hold("a backend that rests", chance=0.8)
    await exchange(visit, visit.client())


def _session(chance: random.Random) -> Story:
    rule = chance.choice([*STICKY_RULES, "app-cookie"])
    return Story(
        title=f"a session by {rule}",
        play=partial(keep_session, rule),
        pool=f"sticky = [{STICKY_RULES[rule]}]",
        backends=TWO_BACKENDS,
        ignored="pins"
        * (rule == "cookie"),  # A long response makes the pin before the cookie returns.
    )


def _websocket(chance: random.Random) -> Story:
    story = Story(title="a WebSocket", play=websocket, pool=f"sticky = [{STICKY_RULES['header']}]")
    route = 'routes = [{ header = { Upgrade = "websocket" }, pool = "{name}" }]'
    return chance.choice([story, replace(story, title="a WebSocket by Upgrade", listener=route)])


def _probed(title: str, before: Condition, after: Condition) -> Story:
    return Story(
        title=title,
        play=partial(change_condition, after),
        health="rise = 100\nfall = 100",
        backends={"a": "well", "b": before},
    )


def _resting(title: str, *, failures: int) -> Story:
    return Story(
        title=title,
        play=partial(fail_requests, failures),
        health=f'failures = {failures}\nrest = "1h"',
        backends=TWO_BACKENDS,
    )


KINDS: dict[str, Callable[[random.Random], Story]] = {
    "requests": lambda _: Story(title="requests on one connection", play=browse),
    "pipeline": lambda _: Story(
        title="a pipeline",
        play=pipeline,
        listener='pool = "{name}"\nproxy_protocol = true\nproxy_protocol_from = ["127.0.0.0/8"]',
    ),
    "leaving": lambda _: Story(title="a client that leaves", play=leave_early),
    "auth": lambda _: Story(
        title="a login service",
        play=ask_login_service,
        listener="""[[listener.routes]]
pool = "{name}"
auth = { pool = "{name}", path = "/verify", fields = ["Remote-User"], timeout = "5m" }""",
    ),
    "session": _session,
    "turns": lambda _: Story(
        title="round robin", play=take_turns, backends=TWO_BACKENDS, ignored="backend"
    ),
    "queue": lambda _: Story(
        title="a queue", play=queue, pool='max_connections = 1\nqueue_timeout = "1h"'
    ),
    "websocket": _websocket,
    "tcp": lambda _: Story(title="a tunnel", play=tcp_tunnel, protocol="TCP"),
    "redis": lambda chance: Story(
        title=(title := chance.choice([*REDIS_STORIES])),
        play=REDIS_STORIES[title],
        protocol="Redis",
    ),
    "rate": lambda _: Story(
        title="a rate limit",
        play=exceed_rate,
        listener='routes = [{ pool = "{name}", limit = { requests = 2, per = "1d" } }]',
    ),
    "failing": lambda _: _probed("a backend that fails a probe", "well", "failing"),
    "down": lambda _: _probed("a backend that is down and passes a probe", "failing", "well"),
    "hung": lambda _: _probed("a backend that hangs", "well", "hung"),
    "maintenance": lambda _: Story(title="a backend in maintenance", play=maintain),
    "rest": lambda _: _resting("a backend that rests", failures=1),
    "failures": lambda _: _resting("a backend that fails requests in a row", failures=2),
}

USUAL_KINDS = (*KINDS, *["session"] * 4, *["websocket", "redis"] * 2)
"""Kinds with more variants are drawn more often."""

WITH_WORKERS = {"failures": "rest", "turns": "requests"}
"""Substitutes for the kinds that depend on which worker accepts a client."""


def draw_stories(seed: int, workers: int, kinds: Sequence[str] = USUAL_KINDS) -> list[Story]:
    chance = random.Random(f"stories {seed}")
    stories = []
    for _ in range(STORIES_PER_SEED):
        kind = chance.choice(kinds)
        kind = WITH_WORKERS.get(kind, kind) if workers else kind
        story = KINDS[kind](chance)
        if kind not in ("pipeline", "redis"):
            story = replace(story, has_tls=chance.random() < 0.5)
        if kind not in ("pipeline", "redis", "tcp") and chance.random() < 0.4:
            story = replace(story, protocol="HTTP/2")
        stories.append(story)
    return stories
