import trio

from meshlb.config.schema import BackendSettings
from meshlb.errors import WorkerError
from meshlb.upstream.backend import Backend
from meshlb.workers.health import REPORT_EVERY_S, FailureReporter
from meshlb.workers.messages import ConnectFailed, Message


class OnePool:
    """As much of a pool as its health needs."""

    name = "app"

    def __init__(self, *backends: Backend) -> None:
        self.backends = {backend.name: backend for backend in backends}


def a_backend(name: str) -> Backend:
    settings = BackendSettings.model_validate({"name": name, "address": "127.0.0.1:1"})
    return Backend(settings)


async def test_failure_reports_to_the_main_process_are_throttled(autojump_clock) -> None:
    said: list[Message] = []
    s1, s2 = a_backend("s1"), a_backend("s2")
    health = FailureReporter([OnePool(s1, s2)], said.append)
    for _ in range(5):
        health.report_failure(s1)
    health.report_failure(s2)
    assert said == [ConnectFailed("app", "s1", "", 0), ConnectFailed("app", "s2", "", 0)]
    await trio.sleep(REPORT_EVERY_S)
    health.report_failure(s1)
    assert said[2:] == [ConnectFailed("app", "s1", "", 0)]


async def test_a_backend_that_a_reload_replaced_is_not_reported() -> None:
    said: list[Message] = []
    before, after = a_backend("s1"), a_backend("s1")
    health = FailureReporter([OnePool(before)], said.append)
    health.follow([OnePool(after)])
    health.report_failure(before)
    assert said == []
    health.report_failure(after)
    assert said == [ConnectFailed("app", "s1", "", 0)]


async def test_a_report_to_a_main_process_that_does_not_read_is_dropped() -> None:
    def refuse(message: Message) -> None:
        raise WorkerError("the other process is not reading its messages")

    s1 = a_backend("s1")
    FailureReporter([OnePool(s1)], refuse).report_failure(s1)
