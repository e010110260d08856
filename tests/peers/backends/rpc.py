"""A gRPC server with one method for each kind of call. Messages are plain bytes.

Run as `python -m tests.peers.backends.rpc --name NAME --port PORT`. Each call begins its response
with the metadata `backend: NAME`, and gives metadata that came as `x-echo` back behind it.
"""

import threading
import time
from collections.abc import Iterator
from concurrent import futures

import grpc

from tests.peers.backends.arguments import parse_arguments

SERVICE = "test.Rpc"
SERVING = b"\x08\x01"
MESSAGE_BYTES_MAX = 64 << 20
THREADS = 64

OPTIONS = [
    ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
    ("grpc.max_send_message_length", MESSAGE_BYTES_MAX),
]


class Rpc:
    def __init__(self, name: str) -> None:
        self._name = name
        self._cancelled = self._waiting = 0

    def _greet(self, context: grpc.ServicerContext) -> dict[str, str | bytes]:
        said = dict(context.invocation_metadata())
        context.send_initial_metadata((("backend", self._name),))
        if "x-echo" in said:
            context.set_trailing_metadata((("x-echo", said["x-echo"]),))
        return said

    def echo(self, message: bytes, context: grpc.ServicerContext) -> bytes:
        self._greet(context)
        return message

    def count(self, messages: Iterator[bytes], context: grpc.ServicerContext) -> bytes:
        """How many bytes have come in all."""
        self._greet(context)
        return b"%d" % sum(len(message) for message in messages)

    def repeat(self, message: bytes, context: grpc.ServicerContext) -> Iterator[bytes]:
        """`TIMES CONTENT`."""
        self._greet(context)
        times, _, content = message.partition(b" ")
        for _ in range(int(times)):
            yield content

    def chat(self, messages: Iterator[bytes], context: grpc.ServicerContext) -> Iterator[bytes]:
        """Answers each message before the next one has to come."""
        self._greet(context)
        for message in messages:
            yield b"%b: %b" % (self._name.encode(), message)

    def fail(self, message: bytes, context: grpc.ServicerContext) -> bytes:
        """Refuses, with details, before it has said anything else."""
        context.set_trailing_metadata((("reason-bin", b"\x00\xff"), ("backend", self._name)))
        context.abort(grpc.StatusCode.FAILED_PRECONDITION, f"no: {message.decode()} – 100%")

    def wait(self, message: bytes, context: grpc.ServicerContext) -> bytes:
        """Answers once the client has given up, which nobody hears."""
        ended = threading.Event()
        self._waiting += 1
        if context.add_callback(ended.set):
            ended.wait()
        self._waiting -= 1
        self._cancelled += 1
        return b""

    def waiting(self, message: bytes, context: grpc.ServicerContext) -> bytes:
        """How many wait now."""
        return b"%d" % self._waiting

    def cancelled(self, message: bytes, context: grpc.ServicerContext) -> bytes:
        """How many have given up."""
        return b"%d" % self._cancelled


def main() -> None:
    given = parse_arguments()
    rpc = Rpc(given.name)
    handlers = {
        "Echo": grpc.unary_unary_rpc_method_handler(rpc.echo),
        "Count": grpc.stream_unary_rpc_method_handler(rpc.count),
        "Repeat": grpc.unary_stream_rpc_method_handler(rpc.repeat),
        "Chat": grpc.stream_stream_rpc_method_handler(rpc.chat),
        "Fail": grpc.unary_unary_rpc_method_handler(rpc.fail),
        "Wait": grpc.unary_unary_rpc_method_handler(rpc.wait),
        "Waiting": grpc.unary_unary_rpc_method_handler(rpc.waiting),
        "Cancelled": grpc.unary_unary_rpc_method_handler(rpc.cancelled),
    }
    server = grpc.server(futures.ThreadPoolExecutor(THREADS), options=OPTIONS)
    health = {"Check": grpc.unary_unary_rpc_method_handler(lambda _, context: SERVING)}
    server.add_generic_rpc_handlers(
        (
            grpc.method_handlers_generic_handler(SERVICE, handlers),
            grpc.method_handlers_generic_handler("grpc.health.v1.Health", health),
        )
    )
    assert server.add_insecure_port(f"127.0.0.1:{given.port}")
    server.start()
    while True:
        time.sleep(3600)


if __name__ == "__main__":
    main()
