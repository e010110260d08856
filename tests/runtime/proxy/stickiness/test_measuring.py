"""A data plane counts how clients find their backends, and samples their exchanges."""

import pytest

from meshlb.core.affinity.diagnosis.rule_check import APP_SESSION_TTL_S, RECOVERY_S, RuleCheck
from meshlb.monitoring.rules.stickiness import stickiness_findings
from meshlb.upstream.session_meter import QUICK_BURSTS, SAMPLES_PER_BURST
from meshlb.workers import control
from meshlb.workers.messages import SampleMore, SampleReport, decode, encode
from tests.runtime.proxy.fast_path.traffic import BY_PYTHON
from tests.runtime.proxy.messages import get
from tests.runtime.proxy.rig import scripted


async def test_requests_are_counted_and_sampled_without_the_values_of_cookies(tmp_path):
    sticky = 'sticky = [{ by = "app-cookie", name = "SID" }]'
    async with scripted(tmp_path, "s1", "s2", sticky=sticky, own={"s2": "backup = true"}) as rig:
        client = await rig.exchange(get())
        backend = await rig.accept_request("s1")
        await backend.answer(client, b"s1", b"Set-Cookie: SID=top-secret; Secure")
        for value in (b"top-secret", b"top-secret", b"top-secret", b"made-up"):
            await client.ask(backend, get(b"/", b"Cookie: SID=" + value))
            await backend.answer(client, b"s1")
        assert rig.plane.stats.counters.sessions == {"app/known": 3, "app/new": 1, "app/keyless": 1}
        first, second, *_ = samples = rig.plane.samples.take()
        assert [each.is_known for each in samples] == [False, True, True, True, False]
        assert (first.key_cookie.flaw, first.given[0].value) == ("needs_tls", *second.sent)
        batch = b"".join(encode(SampleReport(each)) for each in samples)
        assert tuple(each.sample for each in decode(batch)) == samples
        assert b"top-secret" not in batch


@pytest.mark.parametrize("field", [b"X-Any: 1", BY_PYTHON])
@pytest.mark.parametrize(
    ("cookie", "is_reported"),
    [
        (b"shop=a1b2c3", True),
        (b"shop=deleted; Max-Age=0", False),
        (b"shop=", False),
        (b"Shop=a1b2c3", False),
        (b"theme=dark", False),
    ],
)
async def test_a_backends_cookie_with_the_name_of_the_cookie_rule_is_reported(
    tmp_path, cookie, is_reported, field
):
    sticky = 'sticky = [{ by = "cookie", name = "shop" }]'
    async with scripted(tmp_path, "s1", "s2", sticky=sticky, own={"s2": "backup = true"}) as rig:
        client, backend = await rig.answered()
        # Few of the visitors log in, and all have one address.
        for cookies in [[]] * 20 + [[b"Set-Cookie: " + cookie]] * 3:
            await client.ask(backend, get(b"/", field))
            await backend.answer(client, b"", *cookies)
        samples = rig.plane.samples.take()
        check = RuleCheck(rig.plane.pools["app"].rules, now := samples[-1].at)
        for sample in samples:
            check.add(sample)

        def findings_after(pause_s: float) -> list[bool]:
            check.update_fault(now + pause_s)
            found = stickiness_findings({"app": check})
            return ['by = "app-cookie"' in finding.detail for finding in found]

        assert findings_after(0) == [True] * is_reported
        for _ in range(20):
            check.add(samples[0]._replace(at=now, is_known=True))
        assert findings_after(2 * RECOVERY_S) == [True] * is_reported
        assert findings_after(2 * APP_SESSION_TTL_S) == []


async def test_a_taken_cookie_name_is_sampled_also_in_a_pool_with_one_backend(tmp_path):
    async with scripted(tmp_path, sticky='sticky = [{ by = "cookie", name = "shop" }]') as rig:
        client, backend = await rig.answered()
        for _ in range(3):
            await client.ask(backend, get(b"/", b"Cookie: shop=a1b2c3"))
            await backend.answer(client, b"", b"Set-Cookie: shop=a1b2c3")
        assert [sample.taken_cookie for sample in rig.plane.samples.take()] == ["shop"] * 3


async def test_a_taken_cookie_name_is_sampled_also_if_our_cookie_replaces_it(tmp_path):
    async with scripted(tmp_path, sticky='sticky = [{ by = "cookie", name = "shop" }]') as rig:
        await rig.answered(get(b"/login"), b"", b"Set-Cookie: shop=a1b2c3; Path=/")
        assert [sample.taken_cookie for sample in rig.plane.samples.take()] == ["shop"]


async def test_each_tcp_connection_counts_once(tmp_path):
    async with scripted(tmp_path, protocol="tcp", sticky='sticky = [{ by = "source-ip" }]') as rig:
        for _ in range(4):
            await rig.exchange(get())
            await rig.accept_request()
        assert rig.plane.stats.counters.sessions == {"app/known": 3, "app/new": 1, "app/keyless": 0}


async def test_a_reload_or_a_suspicion_ends_the_long_pause_of_sampling(tmp_path):
    async with scripted(tmp_path, "s1", "s2", sticky='sticky = [{ by = "cookie" }]') as rig:
        rig.record("s1")
        rig.record("s2")
        plane = rig.plane

        async def is_sampled() -> bool:
            await rig.response_to(get())
            return bool(plane.samples.take())

        for reason in ("reload", "suspicion"):
            for _ in range((QUICK_BURSTS + 1) * SAMPLES_PER_BURST):
                plane.samples.count_sample(plane.pools["app"].connector.meter, plane._reactor.now)
            assert not await is_sampled()
            if reason == "reload":
                await rig.reload()
            else:
                control.apply_notice(plane, *decode(encode(SampleMore(("removed", "app")))))
            assert await is_sampled(), reason
