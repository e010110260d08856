"""Exports a span for each message that arrives at a Unix socket, with OpenTelemetry's SDK.

Its arguments are the socket's path and the floating addresses. It runs in the `--otlp` environment.
"""

import socket
import sys

from opentelemetry.exporter.otlp.proto.grpc import trace_exporter as by_grpc
from opentelemetry.exporter.otlp.proto.http import trace_exporter as by_http
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor


def main(path: str, *addresses: str) -> None:
    tracers = {}
    for device, address in enumerate(addresses):
        exporters = {
            "otlp-grpc": by_grpc.OTLPSpanExporter(f"http://{address}:4317"),
            "otlp-http": by_http.OTLPSpanExporter(f"http://{address}:4318/v1/traces"),
        }
        for service, exporter in exporters.items():
            provider = TracerProvider()
            provider.add_span_processor(BatchSpanProcessor(exporter, schedule_delay_millis=1000))
            tracers[service, str(device)] = provider.get_tracer("bench")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        sock.bind(path)
        while message := sock.recv(100).decode():
            _, service, sender, *_ = message.split("=")
            tracers[service, sender].start_span(message).end()


if __name__ == "__main__":
    main(*sys.argv[1:])
