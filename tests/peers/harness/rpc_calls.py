"""Makes gRPC calls in a process of its own, because gRPC's threads follow us into no namespace."""

import json
import subprocess
import sys
from collections.abc import Mapping, Sequence

from tests.peers.harness.child import PATIENCE_S, PYTHON, REPOSITORY
from tests.peers.harness.visitors import Entrance

Call = tuple[str, str, Mapping[str, str]]
"""The authority, the method's path, and the metadata."""


def call(entrance: Entrance, calls: Sequence[Call]) -> list[str]:
    """Return the answer to each call, or else the name of its status."""
    argv = [PYTHON, "-m", __name__, f"{entrance.address}:{entrance.http_port}", json.dumps(calls)]
    with entrance.place.entered():
        return list(json.loads(subprocess.check_output(argv, cwd=REPOSITORY, timeout=PATIENCE_S)))


def _answer(address: str, authority: str, method: str, metadata: Mapping[str, str]) -> str:
    options = [("grpc.default_authority", authority), ("grpc.enable_http_proxy", 0)]
    with grpc.insecure_channel(address, options) as channel:
        try:
            return channel.unary_unary(method)(b"", metadata=list(metadata.items())).decode()
        except grpc.RpcError as error:
            return error.code().name


if __name__ == "__main__":
    import grpc

    json.dump([_answer(sys.argv[1], *each) for each in json.loads(sys.argv[2])], sys.stdout)
