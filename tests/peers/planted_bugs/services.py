"""All that the nodes talk to: backends, a login service, a webhook, a collector and Kubernetes."""

import json
import socket
import threading
from contextlib import ExitStack, suppress
from http.server import BaseHTTPRequestHandler
from socketserver import BaseRequestHandler, ThreadingTCPServer, UDPServer
from typing import Any

from websockets.utils import accept_key

from tests.fakes.certificates import Files
from tests.fakes.servers import Quiet, in_thread
from tests.peers.harness.place import Place

HTTP_PORT, OTHER_PORT, TLS_PORT = 9000, 9001, 9443
INTRUDER = "intruder"
"""A word in the target of each request that must not reach a backend."""

MASKED_MESSAGE, MESSAGE = b"\x81\x81\0\0\0\0x", b"\x81\x01x"
ANNOTATION = "nginx.ingress.kubernetes.io/"


class Services:
    """The servers. Each new `edition` changes the Ingress objects."""

    def __init__(self, host: str, node: Place, files: Files, stack: ExitStack) -> None:
        self.host, self.edition, self.is_closed = host, 1, False
        self.changed = threading.Condition()
        self.intruders: list[str] = []
        self.tls = files.server_context()
        servers = [_Server(self, host, port) for port in (HTTP_PORT, OTHER_PORT)]
        with node.entered():  # There it has a name for its certificate: localhost.
            servers.append(_Server(self, "127.0.0.1", TLS_PORT))
        for server in (*servers, UDPServer((host, HTTP_PORT), _Echo)):
            stack.enter_context(in_thread(server))
        stack.callback(self._end_watches)

    def _end_watches(self) -> None:
        self.is_closed = True
        self.change_ingresses()

    def change_ingresses(self) -> None:
        with self.changed:
            self.edition += 1
            self.changed.notify_all()

    def objects(self, plural: str) -> list[dict[str, Any]]:
        port = {"name": "http", "port": HTTP_PORT, "protocol": "TCP"}
        match plural:
            case "ingressclasses":
                spec = {"controller": "k8s.io/ingress-nginx"}
                return [{"metadata": {"name": "nginx"}, "spec": spec}]
            case "services":
                return [{"metadata": self._metadata("app"), "spec": {"ports": [port]}}]
            case "endpointslices":
                about = self._metadata("app", labels={"kubernetes.io/service-name": "app"})
                pods = [{"addresses": [self.host], "conditions": {"ready": True}}]
                return [
                    {"metadata": about, "addressType": "IPv4", "ports": [port], "endpoints": pods}
                ]
            case "ingresses":
                login = f"http://{self.host}:{HTTP_PORT}/auth"
                return [
                    self._ingress("news", "news.test", f"/{self.edition}", {}),
                    self._ingress("chat", "chat.test", "/", {"proxy-body-size": "1m"}),
                    # This one would get the requests of the next two, if they were left out.
                    self._ingress("open", "shop.test", "/", {"affinity": "cookie"}),
                    self._ingress("staff", "shop.test", "/staff", {"auth-url": login}),
                    self._ingress(
                        "lan", "shop.test", "/lan", {"whitelist-source-range": "10.1.0.0/16"}
                    ),
                ]
        return []

    def _metadata(self, name: str, **more: object) -> dict[str, object]:
        times = {"resourceVersion": str(self.edition), "creationTimestamp": "2020-01-01T00:00:00Z"}
        return {"namespace": "shop", "name": name, "uid": name, **times, **more}

    def _ingress(self, name: str, host: str, path: str, options: dict[str, str]) -> dict[str, Any]:
        options = {"proxy-body-size": f"{1 + self.edition % 2}m"} | options
        annotations = {ANNOTATION + key: value for key, value in options.items()}
        backend = {"service": {"name": "app", "port": {"name": "http"}}}
        paths = [{"path": path, "pathType": "Prefix", "backend": backend}]
        rules = [{"host": host, "http": {"paths": paths}}]
        return {
            "metadata": self._metadata(name, annotations=annotations),
            "spec": {"ingressClassName": "nginx", "rules": rules},
        }


class _Echo(BaseRequestHandler):
    def handle(self) -> None:
        datagram, sock = self.request
        sock.sendto(datagram, self.client_address)


class _Server(ThreadingTCPServer):
    daemon_threads = True
    request_queue_size = 128

    def __init__(self, services: Services, host: str, port: int) -> None:
        super().__init__((host, port), _Handler)
        self.services = services

    def finish_request(self, request: socket.socket, client_address: Any) -> None:
        with suppress(OSError):
            if self.server_address[1] == TLS_PORT:
                request = self.services.tls.wrap_socket(request, server_side=True)
            with request:
                super().finish_request(request, client_address)


class _Handler(Quiet, BaseHTTPRequestHandler):
    server: _Server
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.path.startswith("/auth"):
            self._answer(b"", 200 if self.headers["Cookie"] == "login=ann" else 401)
        elif self.path.startswith("/api") and self.command == "GET":
            self._list_or_watch()
        elif key := self.headers["Sec-WebSocket-Key"]:
            self._echo_messages(key)
        else:
            if INTRUDER in self.path:
                self.server.services.intruders.append(self.path)
            self._answer(b"" if self.path == "/v1/traces" else body or b"served " * 300)

    do_POST = do_PUT = do_PATCH = do_GET  # noqa: N815 - http.server's names

    def _head(self, status: int, fields: dict[str, str]) -> None:
        self.send_response_only(status)
        for each in fields.items():
            self.send_header(*each)
        self.end_headers()

    def _answer(self, body: bytes, status: int = 200) -> None:
        self._head(status, {"Content-Length": str(len(body)), "Content-Type": "application/json"})
        self.wfile.write(body)

    def _echo_messages(self, key: str) -> None:
        upgrade = {"Upgrade": "websocket", "Connection": "Upgrade"}
        self._head(101, upgrade | {"Sec-WebSocket-Accept": accept_key(key)})
        self.close_connection = True
        while self.rfile.read(len(MASKED_MESSAGE)) == MASKED_MESSAGE:
            self.wfile.write(MESSAGE)

    def _list_or_watch(self) -> None:
        services = self.server.services
        path, _, query = self.path.partition("?")
        plural = path.rpartition("/")[2]
        if "watch=" not in query:
            about = {"resourceVersion": str(services.edition)}
            self._answer(
                json.dumps({"metadata": about, "items": services.objects(plural)}).encode()
            )
            return
        self._head(200, {"Connection": "close"})
        while not services.is_closed:
            sent = services.edition
            for each in services.objects(plural) if plural != "ingressclasses" else ():
                self.wfile.write(json.dumps({"type": "MODIFIED", "object": each}).encode() + b"\n")
            with services.changed:
                services.changed.wait_for(lambda sent=sent: services.edition != sent)
