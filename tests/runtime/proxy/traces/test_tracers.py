"""A trace is continued, and sampled requests get a span."""

import random
import re
import sys

import pytest
from opentelemetry.proto.trace.v1.trace_pb2 import Span

from meshlb.config import load
from meshlb.core.protocols.http.trace_context import TraceParent
from meshlb.errors import ConfigError
from meshlb.native import is_compiled
from meshlb.proxy.traces.variables import ignored_variables
from tests.runtime.proxy.fast_path.traffic import TRUSTED, by_python, exchange, warmed_up
from tests.runtime.proxy.http2_client import Http2Client
from tests.runtime.proxy.logins.login_service import ASKS, asked, asking
from tests.runtime.proxy.messages import get, ok
from tests.runtime.proxy.rig import scripted

TRACE, CALLER = "4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7"
SAMPLED = f"00-{TRACE}-{CALLER}-01"


def traced(*parents: str, target: bytes = b"/") -> bytes:
    return get(target, *(f"traceparent: {each}".encode() for each in parents), b"tracestate: a=1")


def parent_in(forwarded) -> tuple[str, str, str]:
    (found,) = re.findall(r"(?im)^traceparent: (.*)\r$", forwarded.raw.decode())
    version, trace_id, span_id, flags = found.split("-")
    assert version == "00"
    assert TraceParent.parse(found.encode())
    return trace_id, span_id, flags


async def test_a_span_continues_its_caller(tmp_path, collector, either_way, monkeypatch):
    monkeypatch.setenv("OTEL_SERVICE_NAME", "edge")
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_HEADERS", "x-team=shop")
    listener = 'tracing = {}\nroutes = [{ path = "/a", pool = "app" }]'
    async with scripted(tmp_path, listener=listener) as rig:
        client, backend = await warmed_up(rig, get(), ok())
        request = traced(SAMPLED, target=b"/a/b;sid=secret?token=secret&c")
        forwarded, _ = await exchange(client, backend, request, ok(b"one"))
        assert by_python(rig) == ({} if is_compiled() else {"not_compiled": 1})
    root, child = collector.spans
    assert (root.span.name, root.span.parent_span_id) == ("GET", b"")
    span = child.span
    assert parent_in(forwarded) == (TRACE, span.span_id.hex(), "01")
    assert b"tracestate: a=1\r\n" in forwarded.raw
    assert (span.trace_id.hex(), span.parent_span_id.hex()) == (TRACE, CALLER)
    assert (span.name, span.kind, span.trace_state) == ("GET /a", Span.SPAN_KIND_SERVER, "a=1")
    assert {name: value for name, value in child.attributes.items() if "meshlb" not in name} == {
        "http.request.method": "GET",
        "http.route": "/a",
        "http.response.status_code": 200,
        "http.response.body.size": 3,
        "url.scheme": "http",
        "url.path": "/a/b;sid=REDACTED",
        "url.query": "token=REDACTED&REDACTED",
        "server.address": "shop",
        "server.port": 80,
        "network.peer.address": "127.0.0.1",
        "client.address": "127.0.0.1",
        "network.protocol.version": "1.1",
    }
    path, fields = collector.requests[0]
    assert (path, fields["x-team"], child.resource["service.name"]) == (
        "/v1/traces",
        "shop",
        "edge",
    )


async def test_a_login_service_gets_the_traceparent_of_the_backend(tmp_path, collector):
    async with asking(tmp_path, asks='tracing = {{ sample = "0%" }}\n' + ASKS) as rig:
        _, service, question = await asked(rig, traced(SAMPLED, target=b"/app"))
        await service.say(ok())
        assert parent_in(question) == parent_in(await (await rig.accept()).message())
        assert parent_in(question)[::2] == (TRACE, "00")


async def test_each_stream_of_http2_gets_its_own_span(tmp_path, collector, either_way):
    async with scripted(tmp_path, listener="tracing = {}\nhttp2 = true") as rig:
        client, backend, expected = await Http2Client.at(rig), None, []
        for size in range(3):
            stream = await client.ask("GET", "/", ("traceparent", SAMPLED))
            backend = backend or await rig.accept()
            trace_id, span_id, _ = parent_in(await backend.message())
            await backend.say(ok(bytes(size)))
            await client.answer(stream)
            expected.append((trace_id, span_id, "2", size))
        assert not is_compiled() or by_python(rig).total() < len(expected)
    names = "network.protocol.version", "http.response.body.size"
    assert expected == [
        (TRACE, each.span.span_id.hex(), *(each.attributes[name] for name in names))
        for each in collector.spans
    ]


async def test_only_a_valid_traceparent_is_continued(tmp_path, collector, either_way):
    valid = [SAMPLED, f"01-{TRACE}-{CALLER}-09", f"cc-{TRACE}-{CALLER}-01-more"]
    invalid = [
        *([], [""], [SAMPLED] * 2, [valid[2]] * 2, [SAMPLED.upper()], [SAMPLED[:-1]]),
        *([f"{SAMPLED}-more"], [f"ff{SAMPLED[2:]}"], [f"cc{SAMPLED[2:]}.more"]),
        *([SAMPLED.replace(TRACE, "0" * 32)], [SAMPLED.replace(CALLER, "0" * 16)]),
    ]
    draw = random.Random(1)
    changed = [
        f"{text[:at]}{draw.choice('0f-g,A')}{text[at + draw.randrange(2) :]}"
        for text in draw.choices(valid, k=100)
        for at in [draw.randrange(len(text))]
    ]
    cases = [
        *(([each], True) for each in valid),
        *((each, False) for each in invalid),
        *(([each], TraceParent.parse(each.encode()) is not None) for each in changed),
    ]
    async with scripted(tmp_path, listener='tracing = { sample = "0%" }') as rig:
        client, backend = await warmed_up(rig, get(), ok())
        for parents, is_valid in cases:
            forwarded, _ = await exchange(client, backend, traced(*parents))
            is_continued = parent_in(forwarded)[0] in "".join(parents).lower()
            assert (is_continued, b"tracestate" in forwarded.raw) == (is_valid, is_valid), parents
        assert by_python(rig).keys() <= {"not_compiled"}
    assert not collector.spans


@pytest.mark.parametrize(
    ("trust", "tracing", "given", "expected"),
    [
        ("", 'sample = "0%"', "01", "00"),
        ("", 'sample = "100%"', "02", "03"),
        ("", 'sample = "0%", follow = "all"', "01", "01"),
        (TRUSTED, 'sample = "0%"', "01", "01"),
        (TRUSTED, 'sample = "100%"', "00", "00"),
        (TRUSTED, 'sample = "0%", follow = "none"', "01", "00"),
    ],
)
async def test_only_a_followed_caller_decides_on_sampling(
    tmp_path, collector, either_way, trust, tracing, given, expected
):
    request = traced(SAMPLED[:-2] + given)
    async with scripted(tmp_path, listener=f"{trust}tracing = {{ {tracing} }}") as rig:
        client, backend = await warmed_up(rig, request, ok())
        forwarded, _ = await exchange(client, backend, request)
    assert parent_in(forwarded)[::2] == (TRACE, expected)
    assert len(collector.spans) == 2 * (int(expected) & 1)


async def test_a_share_is_sampled_whatever_trace_id_a_client_chooses(
    tmp_path, collector, either_way, monkeypatch
):
    monkeypatch.setenv("OTEL_TRACES_SAMPLER", "parentbased_traceidratio")
    monkeypatch.setenv("OTEL_TRACES_SAMPLER_ARG", "0.25")
    async with scripted(tmp_path, listener="tracing = {}") as rig:
        client, backend = await rig.answered(traced(SAMPLED))
        for _ in range(200):
            await exchange(client, backend, traced(SAMPLED))
    assert 12 < len(collector.spans) < 95  # Chance alone fails this once in billions of runs.


async def test_routes_choose_whether_they_are_traced(tmp_path, collector, either_way):
    routes = '{ path = "/off", pool = "app" }, { path = "/own", refuse = 404, trace = true }'
    listener = f"tracing = {{ by_default = false }}\nroutes = [{routes}]"
    async with scripted(tmp_path, listener=listener) as rig:
        client, backend = await warmed_up(rig, get(), ok())
        forwarded, _ = await exchange(client, backend, traced(SAMPLED, target=b"/off"))
        assert SAMPLED.encode() in forwarded.raw
        for _ in range(2):
            await client.say(get(b"/own"))
            await client.message()
    assert [each.span.name for each in collector.spans] == ["GET /own"] * 2


async def test_a_reload_turns_tracing_on_and_off(tmp_path, collector):
    tracing = f'tracing = {{ endpoint = "{collector.url}/own", service = "lb" }}'
    async with scripted(tmp_path, listener="compress = false") as rig:
        client, backend = await warmed_up(rig, get(), ok())
        await rig.reload(("compress = false", tracing))
        await exchange(client, backend, get(b"/on"))
        await client.ask(backend, get(b"/meanwhile"))
        await rig.reload((tracing, ""))
        await backend.answer(client)
        forwarded, _ = await exchange(client, backend, get())
        assert b"traceparent" not in forwarded.raw
    (only,) = collector.spans
    assert (only.attributes["url.path"], only.resource["service.name"]) == ("/on", "lb")
    assert collector.requests[0][0] == "/own"


@pytest.mark.parametrize(
    ("name", "value", "advice"),
    [
        ("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc", "http/protobuf"),
        ("OTEL_TRACES_EXPORTER", "zipkin", '"otlp" or "none"'),
        ("OTEL_TRACES_SAMPLER", "xray", "always_on"),
        ("OTEL_TRACES_SAMPLER_ARG", "nan", "from 0 to 1"),
        ("OTEL_BSP_MAX_QUEUE_SIZE", "-1", "above 0"),
        ("OTEL_BSP_SCHEDULE_DELAY", "0", "above 0"),
        ("OTEL_EXPORTER_OTLP_TIMEOUT", "0", "above 0"),
        ("OTEL_EXPORTER_OTLP_TRACES_TIMEOUT", "0.0", "above 0"),
        ("OTEL_PROPAGATORS", "b3", "tracecontext"),
    ],
)
async def test_a_wrong_variable_is_ignored(tmp_path, collector, monkeypatch, name, value, advice):
    monkeypatch.setenv("OTEL_TRACES_SAMPLER", "traceidratio")
    monkeypatch.setenv("OTEL_BSP_MAX_QUEUE_SIZE", "100")  # Less than a batch has by default.
    monkeypatch.setenv(name, value)
    async with scripted(tmp_path, listener="tracing = {}") as rig:
        await warmed_up(rig, get(), ok())
    assert len(collector.spans) == 1
    (line,) = ignored_variables(load(tmp_path / "rig.toml").listeners)
    assert re.match(f"{name} is ignored: .*{advice}", line)


async def test_clients_are_served_if_the_sdk_refuses_a_variable(tmp_path, collector, monkeypatch):
    monkeypatch.setenv("OTEL_PYTHON_EXPORTER_OTLP_HTTP_CREDENTIAL_PROVIDER", "missing")
    async with scripted(tmp_path, listener="tracing = {}") as rig:
        await warmed_up(rig, get(), ok())
        assert "missing" in rig.plane.tracers.failure
        await rig.reload(("tracing = {}", ""))
        assert not rig.plane.tracers.failure


async def test_the_error_for_a_missing_sdk_names_the_extra(tmp_path, collector, monkeypatch):
    monkeypatch.setitem(sys.modules, "opentelemetry.sdk.trace", None)
    async with scripted(tmp_path, listener="compress = false") as rig:
        with pytest.raises(ConfigError, match=r"pip install '\.\[tracing\]'"):
            await rig.reload(("compress = false", "tracing = {}"))
