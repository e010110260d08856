"""What a connection that is kept for one client means for the choice of its backend."""

from types import SimpleNamespace
from typing import Any

import pytest

from meshlb.config.schema import BackendSettings
from meshlb.core.affinity.decision import Decision
from meshlb.proxy.exchange.backends.private_backend_connection import PrivateBackendConnection
from meshlb.upstream.backend import Backend, Endpoint
from tests.fakes.pins import a_key


def a_backend() -> Backend:
    return Backend(BackendSettings.model_validate({"name": "s1", "address": "app.test:80"}))


def kept_at(backend: Backend, *, closed: bool = False) -> PrivateBackendConnection:
    endpoint = Endpoint(backend, "127.0.0.1", 0)
    upstream: Any = SimpleNamespace(backend=endpoint, closed=closed)
    return PrivateBackendConnection(upstream, Decision(backend, None, a_key()))


def a_pool(**backends: Backend) -> Any:
    return SimpleNamespace(backends=backends)


@pytest.mark.parametrize("closed", [False, True])
def test_only_an_open_connection_ties_a_client_to_its_address(closed: bool) -> None:
    kept = kept_at(a_backend(), closed=closed)
    assert kept.login_endpoint is (None if closed else kept.upstream.backend)


def test_a_kept_decision_is_reused_only_if_the_pool_has_the_same_backend_object() -> None:
    backend = a_backend()
    kept = kept_at(backend)
    decision = kept.decide_same_backend(a_pool(s1=backend))
    assert decision is not None
    assert (decision.backend, decision.key) == (backend, a_key())
    assert kept.decide_same_backend(a_pool(s1=a_backend())) is None
