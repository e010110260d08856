"""When a node loads its monitoring and its admin API."""

import socket
from types import SimpleNamespace

import pytest
import trio.lowlevel

from meshlb.lifecycle.startup import serve_operators


async def test_a_witness_first_waits_for_somebody_to_ask() -> None:
    class WaitsError(BaseException):
        pass

    class Door(socket.socket):
        def fileno(self) -> int:
            raise WaitsError

    with Door() as door:
        # Monitoring would fail with another error, as this node has no mesh.
        node = SimpleNamespace(
            settings=SimpleNamespace(cluster=SimpleNamespace(witness=True)),
            parts=SimpleNamespace(listening=SimpleNamespace(admin=SimpleNamespace(sock=door))),
            stage=SimpleNamespace(serving_started=SimpleNamespace(wait=trio.lowlevel.checkpoint)),
        )
        with pytest.raises(WaitsError):
            await serve_operators(node, None)
