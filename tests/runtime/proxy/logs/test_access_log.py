"""One line for each answer: who asked, for what, and who has answered."""

from datetime import UTC, datetime

import pytest

from meshlb.errors import ConfigError
from tests.runtime.proxy.messages import get, head, ok
from tests.runtime.proxy.rig import LOGGED, eventually, log_lines, scripted
from tests.runtime.proxy.sticky import BY_HEADER, KEYED
from tests.runtime.proxy.tunnels.opening import tunnel


async def test_a_line_names_the_client_the_request_and_the_backend(tmp_path):
    async with scripted(tmp_path, listener=LOGGED, sticky=BY_HEADER) as rig:
        await rig.answered(get(b'/a?b="c"', KEYED), b"one")
        await eventually(lambda: bool(log_lines(tmp_path)))
        (line,) = log_lines(tmp_path)
        (key,) = rig.table.pins
    at = datetime.fromisoformat(line.pop("at"))
    assert abs((datetime.now(UTC) - at).total_seconds()) < 600
    waits_ms = [line.pop(name) for name in ("pin_ms", "queue_ms", "connect_ms")]
    assert 0 <= max(waits_ms) <= line.pop("ms") <= line.pop("total_ms")
    assert len(line.pop("request_id")) == 32
    assert line == {
        "listener": "web",
        "client": "127.0.0.1",
        "method": "GET",
        "target": '/a?b="c"',
        "protocol": "HTTP/1.1",
        "route": "",
        "status": 200,
        "bytes": 3,
        "backend": "s1",
        "key": key.hex(),
        "host": "shop",
        "pool": "app",
        "pin": "new",
    }


async def test_the_client_is_whom_a_trusted_proxy_names(tmp_path):
    listener = f'{LOGGED}\ntrusted_proxies = ["127.0.0.1"]'
    async with scripted(tmp_path, listener=listener) as rig:
        client, backend = await rig.asked(
            get(b"/", b"X-Forwarded-For: 192.0.2.7", b"X-Request-ID: 7")
        )
        await backend.answer(client)
    assert [(line["client"], line["request_id"]) for line in log_lines(tmp_path)] == [
        ("192.0.2.7", "7")
    ]


async def test_a_request_keeps_its_client_if_a_reload_ends_the_trust_in_its_proxy(tmp_path):
    trust, request = 'trusted_proxies = ["127.0.0.1"]', get(b"/", b"X-Forwarded-For: 192.0.2.7")
    async with scripted(tmp_path, listener=f"{LOGGED}\n{trust}") as rig:
        client, backend = await rig.asked(request)
        for _ in range(2):  # Later requests are carried by the C code.
            await backend.answer(client)
            await client.ask(backend, request)
        await rig.reload((trust, ""))
        await backend.answer(client)
    assert [line["client"] for line in log_lines(tmp_path)] == ["192.0.2.7"] * 3


async def test_a_request_beyond_the_limit_names_no_user_whose_password_is_known(tmp_path):
    (tmp_path / "users").write_text("ann:{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=\n")
    route = 'pool = "app", users_file = "users", limit = { requests = 2, per = "1d" }'
    request = get(b"/", b"Authorization: Basic YW5uOnNlY3JldA==")
    async with scripted(tmp_path, listener=f"{LOGGED}\nroutes = [{{ {route} }}]") as rig:
        rig.record()
        for _ in range(4):
            await rig.response_to(request)
    found = [(line["status"], line.get("user")) for line in log_lines(tmp_path)]
    assert found == [(200, "ann"), (200, "ann"), (429, None), (429, None)]


async def test_an_answer_of_this_node_names_no_backend(tmp_path):
    async with scripted(tmp_path, listener=LOGGED) as rig:
        client, backend = await rig.answered()
        await client.say(head(b"GET / HTTP/1.1", b"Host: a", b"Host: b"))
        assert (await client.message()).status == 400
        rig.origins["s1"].close()
        await backend.close()
        said = await rig.response_to(get(b"/2"))
        assert said.status in (502, 503)
    first, malformed, failed = log_lines(tmp_path)
    assert first["backend"] == "s1"
    assert (malformed["status"], malformed["method"], malformed["target"]) == (400, "", "")
    assert malformed["backend"] is None
    assert (failed["target"], failed["backend"]) == ("/2", None)
    assert failed["bytes"] == len(said.body) > 0
    assert (failed["failed_backend"], "failed_backend" in first) == ("s1", False)
    assert "Host" in malformed["reason"]


@pytest.mark.parametrize(
    ("said", "backend"), [(b"", None), (b"nonsense\r\n\r\n", None), (ok(b"whole")[:-2], "s1")]
)
async def test_the_line_of_a_failed_request_names_the_backend_and_the_reason(
    tmp_path, said, backend
):
    async with scripted(tmp_path, listener=LOGGED) as rig:
        client, upstream = await rig.asked()
        await upstream.say(said)
        await upstream.close()
        await client.remains()
    [line] = log_lines(tmp_path)
    assert (line["backend"], line["failed_backend"]) == (backend, "s1")
    assert line["reason"]


async def test_the_backend_the_error_page_and_the_line_have_one_request_id(tmp_path):
    (tmp_path / "error.txt").write_text("{request_id}")
    listener = f"""{LOGGED}
        error_pages = {{ "5xx" = "error.txt" }}
        headers = {{ set_request = {{ X-Request-ID = "{{request_id}}" }} }}"""
    async with scripted(tmp_path, listener=listener) as rig:
        client = await rig.exchange(get(b"/", b"X-Request-ID: forged"))
        backend = await rig.accept()
        forwarded = await backend.message()
        await backend.close()
        page = await client.message()
    [line] = log_lines(tmp_path)
    assert line["request_id"].encode() == page.body == forwarded["x-request-id"] != b"forged"


async def test_a_client_that_leaves_before_its_answer_has_status_499(tmp_path):
    async with scripted(tmp_path, listener=LOGGED) as rig:
        client, backend = await rig.asked(get(b"/poll"))
        client.close_now()
        await backend.gone()
        client, backend = await rig.asked(get(b"/feed"))
        await backend.say(ok(b"all of it")[:-1])
        await client.head()
        client.close_now()
        await backend.gone()
    said = [(line["target"], line["status"], line["backend"]) for line in log_lines(tmp_path)]
    assert said == [("/poll", 499, "s1"), ("/feed", 200, "s1")]


async def test_a_request_that_is_cut_off_as_the_node_stops_names_no_backend(tmp_path):
    async with scripted(tmp_path, listener=LOGGED) as rig:
        client, _ = await rig.asked()
        await rig.plane.drain(timeout_s=0.01)
        assert await client.broken() == b""
    (line,) = log_lines(tmp_path)
    assert (line["status"], line["backend"]) == (502, None)


async def test_a_websocket_is_the_answer_with_which_it_begins(tmp_path):
    async with scripted(tmp_path, listener=LOGGED) as rig:
        await tunnel(rig)
    line, _ = log_lines(tmp_path)
    assert (line["status"], line["target"], line["backend"]) == (101, "/chat", "s1")


async def test_a_reload_begins_and_ends_it(tmp_path):
    async with scripted(tmp_path, listener=LOGGED) as rig:
        client, backend = await rig.answered()
        for path, changes in (
            (b"/off", [(LOGGED, "")]),
            (b"/on", [('pool = "app"', f'pool = "app"\n{LOGGED}')]),
        ):
            await rig.reload(*changes)
            await client.ask(backend, get(path))
            await backend.answer(client)
    assert [line["target"] for line in log_lines(tmp_path)] == ["/", "/on"]


async def test_a_reload_that_names_a_file_that_cannot_be_written_changes_nothing(tmp_path):
    lost = 'access_log = "nowhere/access.log"'
    async with scripted(tmp_path, listener=LOGGED) as rig:
        with pytest.raises(ConfigError, match=r"nowhere/access\.log: no such file or directory"):
            await rig.reload((LOGGED, lost))
        assert rig.plane.settings.listeners[0].access_log == tmp_path / "access.log"
