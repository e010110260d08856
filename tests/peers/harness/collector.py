"""A collector on loopback that takes OTLP over HTTP, and decodes it by the official package."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest

from tests.fakes.servers import Quiet, in_thread

STALL_S_MAX = 60


@dataclass(frozen=True)
class Received:
    """One span; `attributes` and `resource` are decoded."""

    span: Any
    attributes: dict[str, Any]
    resource: dict[str, Any]


def _value(value: Any) -> Any:
    kind = value.WhichOneof("value")
    if kind == "array_value":
        return [_value(each) for each in value.array_value.values]
    return getattr(value, kind)


def _decoded(attributes: Any) -> dict[str, Any]:
    return {each.key: _value(each.value) for each in attributes}


class _Handler(Quiet, BaseHTTPRequestHandler):
    server: Collector

    def do_POST(self) -> None:
        collector, body = self.server, self.rfile.read(int(self.headers["Content-Length"]))
        collector.requests.append((self.path, self.headers))
        collector.answers.wait(STALL_S_MAX)
        if collector.status == 200:
            collector.bodies.append(body)
        with suppress(OSError):
            self.send_response(collector.status)
            self.send_header("Content-Length", "0")
            self.end_headers()


class Collector(ThreadingHTTPServer):
    """It stalls while `answers` is not set, and refuses spans unless `status` is 200."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.requests: list[tuple[str, Any]] = []
        self.bodies: list[bytes] = []
        self.status = 200
        self.answers = threading.Event()
        self.answers.set()

    @property
    def spans(self) -> list[Received]:
        return [
            Received(span, _decoded(span.attributes), _decoded(each.resource.attributes))
            for body in self.bodies
            for each in ExportTraceServiceRequest.FromString(body).resource_spans
            for scope in each.scope_spans
            for span in scope.spans
        ]


@contextmanager
def collecting() -> Iterator[Collector]:
    with in_thread(Collector()) as collector:
        try:
            yield collector
        finally:
            collector.answers.set()
