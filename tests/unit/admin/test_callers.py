"""How the sender of a request to the admin API is named."""

import os
import pwd
import socket
from contextvars import Context
from types import SimpleNamespace
from typing import Any

import pytest

from meshlb.admin.callers import CONNECTION, caller


@pytest.fixture
def accounts(monkeypatch: pytest.MonkeyPatch) -> dict[int, Any]:
    known = {os.geteuid(): SimpleNamespace(pw_name="ann")}
    monkeypatch.setattr(pwd, "getpwuid", known.__getitem__)
    return known


def caller_at(connection: Any) -> str:
    context = Context()
    context.run(CONNECTION.set, connection)
    return context.run(caller)


def test_a_user_at_a_unix_socket_is_known_by_name_or_else_by_number(accounts):
    client, served = socket.socketpair()
    with client, served:
        assert caller_at(served) == "user ann"
        accounts.clear()
        assert caller_at(served) == f"user {os.geteuid()}"
    assert caller_at(served) == "an unknown caller"


@pytest.mark.parametrize(
    ("host", "family"), [("127.0.0.1", socket.AF_INET), ("::1", socket.AF_INET6)]
)
def test_a_tcp_client_is_known_by_its_user_or_else_by_its_address(accounts, host, family):
    try:
        listening = socket.create_server((host, 0), family=family)
    except OSError as error:
        pytest.skip(f"{host}: {error}")
    with (
        listening,
        socket.create_connection(listening.getsockname()[:2]) as client,
        listening.accept()[0] as served,
    ):
        assert caller_at(served) == "user ann"
        client.close()
        assert caller_at(served) == f"address {host}"
