"""A collector that is slow, or refuses spans, delays no request."""

import pytest
from structlog.testing import capture_logs

from meshlb.proxy.traces.attributes import TEXT_BYTES_MAX
from tests.fakes.certificates import Authority
from tests.fakes.webhook_receiver import receiving
from tests.runtime.proxy.fast_path.traffic import exchange, warmed_up
from tests.runtime.proxy.messages import get, ok
from tests.runtime.proxy.rig import eventually, scripted


async def test_requests_go_on_while_the_collector_stalls(tmp_path, collector, monkeypatch):
    monkeypatch.setenv("OTEL_BSP_MAX_QUEUE_SIZE", "4")
    monkeypatch.setenv("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", "1")
    collector.answers.clear()
    collector.status = 400
    with capture_logs() as logged:
        async with scripted(tmp_path, listener="tracing = {}") as rig:
            client, backend = await warmed_up(rig, get(), ok())
            await eventually(lambda: bool(collector.requests))
            for _ in range(10):
                await exchange(client, backend, get())
            assert rig.plane.stats.counters.spans_lost == 6
            collector.answers.set()
            await eventually(lambda: rig.plane.stats.counters.spans_lost == 11)
            collector.status = 200
            await exchange(client, backend, get())
    failed, again = [each for each in logged if "spans" in each["event"]]
    assert "400" in failed["reason"]
    assert (again["event"], len(collector.spans)) == ("exporting spans works again", 1)


async def test_a_long_trace_state_is_not_exported(tmp_path, collector) -> None:
    parent = b"traceparent: 00-%b-%b-01" % (b"1" * 32, b"2" * 16)
    long = b",".join(b"v%d=%b" % (n, b"a" * (TEXT_BYTES_MAX // 8)) for n in range(8))
    async with scripted(tmp_path, listener='tracing = {}\ntrusted_proxies = ["127.0.0.1"]') as rig:
        client, backend = await warmed_up(rig, get(b"/", parent, b"tracestate: v=a"), ok())
        await exchange(client, backend, get(b"/", parent, b"tracestate: " + long))
    assert [each.span.trace_state for each in collector.spans] == ["v=a", ""]


def test_an_https_collector_is_verified_by_the_cas_of_the_session(tmp_path) -> None:
    from meshlb.proxy.traces.export import _session

    authority = Authority(tmp_path)
    server = receiving(host="localhost", tls=authority.sign("localhost"))
    with server as (url, _), _session() as session:
        session.trust_env = False
        with pytest.raises(OSError, match="certificate verify failed"):
            session.post(url, json={})
        assert session.post(url, json={}, verify=str(authority.ca)).ok
