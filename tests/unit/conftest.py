"""Fixtures for all unit tests."""

import socket
from collections.abc import Iterator

import pytest

from meshlb.cli import own_node


@pytest.fixture(scope="session")
def refusing_admin() -> Iterator[str]:
    """An address that refuses connections, and that no other program can take."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{reserved.getsockname()[1]}"


@pytest.fixture(autouse=True)
def _no_local_node(refusing_admin: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a command without `--admin` from the node, token and files of this machine.

    With this variable, it asks neither the default address nor that of /etc/meshlb/environment.
    """
    for name in (*own_node.ADMIN_AND_TOKEN_VARIABLES, own_node.CA_VARIABLE):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("MESHLB_ADMIN", refusing_admin)
