"""The door of a backend: who is inside, and what it says of a backend how they have left."""

import pytest

from meshlb.config.schema import BackendSettings
from meshlb.upstream.backend import Backend, Endpoint
from meshlb.upstream.outcome import FAILED, UNREACHED, UNUSED, BackendOutcome


class ObservedBackend:
    """A backend, and what its health checks hear of it."""

    def __init__(self, address: str = "127.0.0.1:1") -> None:
        settings = BackendSettings.model_validate({"name": "s1", "address": address})
        self.backend = Backend(settings)
        self.reported: list[Backend] = []
        self.backend.on_failure.subscribe(self.reported.append)

    def visit(self, *outcomes: BackendOutcome) -> None:
        for outcome in outcomes:
            self.backend.enter()
            self.backend.leave(outcome)


def answered(status: int) -> BackendOutcome:
    return BackendOutcome(status)


@pytest.mark.parametrize(
    ("failures", "statuses"),
    [
        (0, (101, 200, 404, 499, 501, 505)),
        (2, (500, 502, 503, 504, 599)),
    ],
)
def test_a_status_says_whether_a_backend_can_serve(
    failures: int, statuses: tuple[int, ...]
) -> None:
    for status in statuses:
        scene = ObservedBackend()
        scene.visit(FAILED, answered(status))
        assert scene.backend.failures == failures, f"after a failure, and then {status}"


def test_consecutive_failures_are_counted_and_an_unused_connection_does_not_reset_them() -> None:
    scene = ObservedBackend()
    scene.visit(FAILED, answered(500), UNUSED)
    assert scene.backend.failures == 2
    scene.visit(answered(200))
    assert scene.backend.failures == 0
    scene.visit(FAILED)
    scene.backend.set_healthy(False)
    scene.backend.set_healthy(True)
    assert scene.backend.failures == 0, "a backend that is up again begins anew"


def test_each_connect_failure_is_reported_to_the_health_checks() -> None:
    scene = ObservedBackend()
    scene.visit(FAILED, UNREACHED, FAILED, UNREACHED)
    assert scene.reported == [scene.backend] * 2


def test_other_failures_are_reported_each_time_the_threshold_is_reached() -> None:
    scene = ObservedBackend()
    scene.backend.failure_threshold = 3
    scene.visit(*[FAILED] * 7)
    assert scene.reported == [scene.backend] * 2


def test_failures_are_counted_per_endpoint_and_connections_per_backend() -> None:
    scene = ObservedBackend("app.internal:1")
    one, other = (Endpoint(scene.backend, f"127.0.0.{number}", 0) for number in (1, 2))
    scene.backend.failure_threshold = 2
    for endpoint in (one, other, one):
        endpoint.enter()
        endpoint.leave(FAILED)
    assert (one.failures, other.failures, scene.backend.connections) == (2, 1, 0)
    assert scene.reported == [one]
