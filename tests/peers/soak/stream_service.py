"""The listeners, pools and backends for numbered streams, at the nodes and at HAProxy."""

from pathlib import Path
from typing import Any

from tests.fakes.certificates import Files
from tests.peers.harness.http import Door
from tests.peers.harness.ports import free_port
from tests.peers.site.crowd import StreamCrowd
from tests.peers.site.framing import RPC_SERVICE
from tests.peers.site.machines import BACKEND_HOSTS, MachineNetwork

SUFFIXES = ("", "-tls")
"""A stream has TLS at both sides of the proxy, or at neither."""

HAPROXY_DEFAULTS = """
global
    nbthread 1
    maxconn 200
defaults
    timeout connect 1m
    timeout client 1h
    timeout server 1h
    option tcpka
    clitcpka-idle 120s
    clitcpka-intvl 15s
    srvtcpka-idle 120s
    srvtcpka-intvl 15s
"""
HAPROXY_PROXIES = """
listen http{suffix}
    mode http
    bind {host}:{http} {tls} {alpn}
    use_backend calls{suffix} if {{ path_beg /{service}/ }}
    server a {backend}:{streams} {backend_tls}
backend calls{suffix}
    mode http
    server a {backend}:{calls} {backend_tls} {h2}
listen tcp{suffix}
    bind {host}:{tcp} {tls}
    server a {backend}:{streams} {backend_tls}
"""


class StreamService:
    def __init__(self, site: MachineNetwork, certificate: Files) -> None:
        self.crowd, self._certificate = StreamCrowd(site), certificate
        self.hosts = dict(zip("ab", map(site.local, BACKEND_HOSTS), strict=True))
        self._ports = {pool + it: free_port() for pool in ("streams", "calls") for it in SUFFIXES}
        self.crowd.start(self._listen()).result()

    async def _listen(self) -> None:
        backends = self.crowd.backends
        for pool, port in self._ports.items():
            listen = backends.listen_for_calls if "calls" in pool else backends.listen
            for host in self.hosts.values():
                await listen((host, port), self._certificate if "tls" in pool else None)

    def destination(self, suffix: str, backend: str = "a") -> Door:
        return self.hosts[backend], self._ports[f"streams{suffix}"]

    def listeners(self, tls: dict[str, str]) -> dict[str, dict[str, Any]]:
        allowed = ["{}:{}".format(*self.destination(suffix)) for suffix in SUFFIXES]
        found = {"streams-forward": {"protocol": "forward", "allow": allowed}}
        for suffix in SUFFIXES:
            common = {"pool": f"streams{suffix}"} | ({"tls": tls} if suffix else {})
            calls = {"path": f"/{RPC_SERVICE}/", "pool": f"calls{suffix}"}
            found[f"streams-http{suffix}"] = {"http2": True, "routes": [calls], **common}
            found[f"streams-tcp{suffix}"] = {"protocol": "tcp", **common}
        return found

    def pools(self, usual: dict[str, Any]) -> dict[str, dict[str, Any]]:
        found = {}
        for pool, port in self._ports.items():
            backends = [
                {"name": name, "address": f"{at}:{port}"} for name, at in self.hosts.items()
            ]
            found[pool] = usual | {"backend": backends, "response_timeout": "10m"}
            found[pool]["health"] = {"interval": "30s", "timeout": "1m", "rise": 1}
            if "calls" in pool:
                found[pool]["protocol"] = "h2"
            if "tls" in pool:
                found[pool]["tls"] = {"verify": False}
        return found

    def write_haproxy_file(self, file: Path, host: str, ports: dict[str, int]) -> None:
        pem, text = file.with_suffix(".pem"), HAPROXY_DEFAULTS
        pem.write_text(self._certificate.cert.read_text() + self._certificate.key.read_text())
        for suffix in SUFFIXES:
            text += HAPROXY_PROXIES.format(
                suffix=suffix,
                host=host,
                backend=self.hosts["a"],
                service=RPC_SERVICE,
                tls=suffix and f"ssl crt {pem}",
                alpn=suffix and "alpn h2,http/1.1",
                backend_tls=suffix and "ssl verify none",
                h2="alpn h2" if suffix else "proto h2",
                **{name: ports[f"streams-{name}{suffix}"] for name in ("http", "tcp")},
                **{name: self._ports[name + suffix] for name in ("streams", "calls")},
            )
        file.write_text(text)
