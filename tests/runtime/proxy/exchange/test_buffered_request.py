"""A backend gets a buffered request whole, or not at all."""

import shutil

import pytest
from structlog.testing import capture_logs

from meshlb.errors import ConfigError
from meshlb.proxy.buffers.memory_and_disk_limits import BODY_LIMIT, NODE_LIMIT
from meshlb.proxy.exchange.backends.retries import REFUSALS_MAX
from tests.runtime.proxy.buffers.bodies import BOTH, LARGE, MEDIUM, MIB, freed, limit
from tests.runtime.proxy.http2_client import Http2Client
from tests.runtime.proxy.messages import chunked, get, head, ok, post, post_chunked
from tests.runtime.proxy.rig import Rig, eventually, scripted
from tests.runtime.proxy.wire import Origin


@pytest.fixture
def settings() -> dict[str, str]:
    return {"pool": BOTH, "listener": "http2 = true"}


@pytest.mark.parametrize("body", [b"small", MEDIUM], ids=["memory", "file"])
@pytest.mark.parametrize("write", [post, post_chunked])
async def test_a_backend_hears_nothing_before_the_body_is_complete(rig: Rig, write, body):
    request = write(body)
    client = await rig.exchange(request[:-1])
    await rig.origins["s1"].nobody()
    await eventually(
        lambda: bool(rig.plane.stats.counters.buffers.written_bytes) == (body is MEDIUM)
    )
    await client.say(request[-1:] + get(b"/next"))
    backend = await rig.accept()
    heard = await backend.message()
    assert (heard["content-length"], heard.body == body) == (b"%d" % len(body), True)
    assert "transfer-encoding" not in heard
    await backend.answer(client)
    assert (await backend.message()).line == b"GET /next HTTP/1.1"
    await backend.answer(client)
    await freed(rig)


@pytest.mark.parametrize("body", [b"", b"small", MEDIUM], ids=["empty", "memory", "file"])
@pytest.mark.parametrize("has_length", [True, False])
async def test_a_stream_of_http2_is_buffered_until_it_ends(rig: Rig, has_length, body):
    client = await Http2Client.at(rig)
    length = [("content-length", str(len(body)))] * has_length
    stream = await client.ask("POST", "/", *length, ends=False)
    await client.send(stream, body)
    if body or not has_length:
        await rig.origins["s1"].nobody(0.02)
    await client.send(stream, b"", ends=True)
    backend = await rig.accept()
    heard = await backend.message()
    assert (heard["content-length"], heard.body == body) == (b"%d" % len(body), True)
    await backend.say(ok(b"done"))
    assert (await client.answer(stream)).body == b"done"
    await freed(rig)


async def test_the_node_asks_for_the_body_itself_and_drops_the_framing_of_chunks(rig: Rig):
    fields = b"Host: shop", b"Transfer-Encoding: chunked", b"Expect: 100-continue", b"Trailer: Sum"
    client = await rig.exchange(head(b"PUT / HTTP/1.1", *fields))
    assert (await client.message()).status == 100
    await client.say(chunked(b"a", b"bc", trailers=(b"Sum: 3",)))
    backend = await rig.accept()
    heard = await backend.message()
    assert (heard.body, "expect" in heard, "trailer" in heard) == (b"abc", False, False)
    await backend.answer(client)


async def test_a_grpc_call_and_a_route_that_opts_out_are_not_buffered(tmp_path):
    route = '[[listener.routes]]\npath = "/live"\npool = "app"\nbuffer_requests = false'
    async with scripted(tmp_path, pool=BOTH, listener=route) as rig:
        for request in post(b"ab", b"Content-Type: application/grpc"), post(b"ab", path=b"/live"):
            await rig.exchange(request[:-1])
            await (await rig.accept()).until(b"\r\n\r\na")


async def test_a_client_that_is_not_logged_in_is_not_asked_for_its_body(tmp_path):
    (tmp_path / "users").write_text("ann:{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=\n")
    route = '[[listener.routes]]\npool = "app"\npath = "/in"\nusers_file = "users"'
    async with scripted(tmp_path, pool=BOTH, listener=route) as rig:
        client = await rig.exchange(post(b"ab", b"Expect: 100-continue", path=b"/in")[:-2])
        assert (await client.message()).status == 401
        login = b"Authorization: Basic YW5uOnNlY3JldA=="
        client = await rig.exchange(post(MEDIUM, login, path=b"/in"))
        assert (await (await rig.accept()).message()).body == MEDIUM


async def test_max_body_is_exact_for_chunks_and_no_backend_sees_the_excess(tmp_path):
    route = '[[listener.routes]]\npool = "app"\npath = "/up"\nmax_body = "1000B"'
    async with scripted(tmp_path, pool=BOTH, listener=route) as rig:
        assert (await rig.response_to(post_chunked(bytes(1_001), path=b"/up"))).status == 413
        await rig.exchange(post_chunked(bytes(1_000), path=b"/up"))
        assert len((await (await rig.accept()).message()).body) == 1_000


async def test_a_request_is_sent_again_only_if_the_backend_cannot_have_all_of_it(rig: Rig):
    rig.origins["s1"].receive_at_most(65_536)
    client, backend = await rig.head_forwarded(post(LARGE))
    backend.reset()
    backend = await rig.accept()
    is_whole = (await backend.message()).body == LARGE
    assert is_whole
    await backend.close()
    assert (await client.message()).status == 502
    await freed(rig)


async def test_a_connection_that_has_answered_early_gets_no_other_request(rig: Rig):
    rig.origins["s1"].receive_at_most(65_536)
    client, backend = await rig.head_forwarded(post(LARGE))
    await backend.answer(client, b"enough")
    await rig.settled(clients=1, descriptors=1)
    await freed(rig)


async def test_a_connection_with_a_login_gets_the_whole_body_after_an_early_answer(rig: Rig):
    rig.origins["s1"].receive_at_most(65_536)
    client, backend = await rig.head_forwarded(post(LARGE, b"Authorization: NTLM TlRMTVNTUAADAAAA"))
    await backend.answer(client, b"enough")
    is_whole = await backend.exactly(len(LARGE)) == LARGE
    assert is_whole
    await freed(rig)


@pytest.mark.parametrize("write", [post, post_chunked])
async def test_a_body_beyond_the_limit_of_one_file_gets_413(rig: Rig, write):
    await limit(rig, 'body_disk = "1MiB"')
    assert (await rig.response_to(write(MEDIUM + b"!"))).status == 413
    assert rig.plane.stats.counters.buffers.refused == {BODY_LIMIT: 1}
    await freed(rig)


async def test_bodies_share_the_memory_and_the_disk_of_the_node(rig: Rig):
    await limit(rig, 'memory = "0B", disk = "1MiB"')
    counters = rig.plane.stats.counters.buffers
    await rig.exchange(post(MEDIUM)[:-1])
    await eventually(lambda: (counters.disk_bytes, counters.memory_bytes) == (MIB - 1, 0))
    answer = await rig.response_to(post(b"small")[:-1])
    assert (answer.status, answer["retry-after"]) == (503, b"1")
    assert (counters.refused, counters.memory_bytes) == ({NODE_LIMIT: 1}, 0)
    await rig.leave()
    await freed(rig)


async def test_a_disk_that_fails_gives_a_request_503_and_the_log_the_reason(rig: Rig, tmp_path):
    (tmp_path / "gone").mkdir()
    await limit(rig, 'directory = "gone"')
    shutil.rmtree(tmp_path / "gone")
    with capture_logs() as logs:
        assert (await rig.response_to(post(MEDIUM)[:-1])).status == 503
    assert "cannot be buffered in a file: No such file" in str(logs)
    await freed(rig)
    with pytest.raises(ConfigError, match=r"node\.buffers\.directory: expected a directory"):
        await rig.reload()


async def test_an_upload_that_outlasts_a_reload_follows_the_new_settings(rig: Rig):
    client = await rig.exchange(post(b"ab")[:-1])
    await eventually(lambda: rig.plane.stats.counters.buffers.memory_bytes == 1)
    new = rig.origins["s2"] = Origin()
    old = f'"s1"\naddress = "127.0.0.1:{rig.origins["s1"].port}"'
    await rig.reload((old, f'"s2"\naddress = "127.0.0.1:{new.port}"'))
    await client.say(b"b")
    await (await rig.accept_request("s2")).answer(client)


@pytest.mark.parametrize(
    ("guard", "status"), [("refuse = 403", 403), ('pool = "app", users_file = "users"', 401)]
)
async def test_a_guard_that_a_reload_adds_refuses_an_upload_in_progress(
    rig: Rig, tmp_path, guard, status
):
    (tmp_path / "users").write_text("ann:{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=\n")
    client = await rig.exchange(post(b"ab", path=b"/up")[:-1])
    await eventually(lambda: rig.plane.stats.counters.buffers.memory_bytes == 1)
    await rig.reload(("http2 = true", f'routes = [{{ path = "/up", {guard} }}]'))
    assert (await client.response_to(b"b")).status == status
    await freed(rig)


async def test_a_body_that_stalls_gets_408(tmp_path, unhurried):
    async with scripted(tmp_path, pool=BOTH, listener='timeouts = { idle = "200ms" }') as rig:
        assert (await rig.response_to(post(b"ab")[:-1])).status == 408
        await freed(rig)


async def test_a_client_is_not_asked_for_a_body_that_no_file_may_hold(rig: Rig):
    await limit(rig, 'body_disk = "1MiB"')
    fields = b"Host: a", b"Expect: 100-continue", b"Content-Length: %d" % (2 * MIB)
    assert (await rig.response_to(head(b"POST / HTTP/1.1", *fields))).status == 413


async def test_an_upload_that_backends_keep_breaking_off_gets_502(rig: Rig):
    rig.origins["s1"].receive_at_most(65_536)
    client = await rig.exchange(post(LARGE))
    for _ in range(1 + REFUSALS_MAX):
        backend = await rig.accept_head()
        backend.reset()
    await rig.origins["s1"].nobody()
    assert (await client.message()).status == 502
