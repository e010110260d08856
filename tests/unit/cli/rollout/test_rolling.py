"""The order in which a rolling deployment takes the backends."""

from types import SimpleNamespace

from meshlb.cli.rollout.cluster import is_failing
from meshlb.cli.rollout.rolling import RollingDeployment
from meshlb.monitoring.decoded_views import decode
from meshlb.monitoring.facts.rollout_record import RolloutProgress
from meshlb.monitoring.findings.earlier_releases import with_facts
from meshlb.upstream.health.panic import IN_PANIC
from meshlb.views import BackendView


def test_backends_that_only_a_panic_keeps_up_come_before_the_healthy_one():
    reasons = {"s1": "", "s2": IN_PANIC, "s3": IN_PANIC}
    known = {
        name: with_facts(decode(BackendView, {"state": "up", "order": None, "reason": why}))
        for name, why in reasons.items()
    }
    steering = SimpleNamespace(
        pool="shop",
        spares=set(),
        backends=lambda: known,
        is_foreign=lambda backend: False,
        check_spare=lambda name: None,
    )
    journal = SimpleNamespace(progress=RolloutProgress())
    assert RollingDeployment(steering, None, None, journal, None, ()).plan() == ["s2", "s3", "s1"]


def test_a_reason_is_read_only_if_the_node_is_too_old_to_report_a_panic():
    backend = {"state": "up", "reason": IN_PANIC}
    assert is_failing(with_facts(decode(BackendView, backend)))
    assert not is_failing(with_facts(decode(BackendView, backend | {"in_panic": False})))
