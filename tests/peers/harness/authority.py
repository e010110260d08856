"""Pebble, a certificate authority for tests, that asks the nodes of a test alone."""

import json
import random
import socket
import ssl
import urllib.request
from collections.abc import Sequence
from pathlib import Path

import dns.message

from tests.fakes.certificates import Authority
from tests.fakes.name_server import NameServer
from tests.peers.harness.backends import require, tool
from tests.peers.harness.child import Child, wait_until
from tests.peers.harness.ports import free_port

NONCES_REFUSED_PERCENT = 20


class RoundRobin(NameServer):
    """Leads every name to one of a few addresses, another one each time."""

    def __init__(self, addresses: Sequence[str]) -> None:
        self.addresses = list(addresses)
        super().__init__()

    def _answer(self, wire: bytes) -> dns.message.Message | None:
        name = dns.message.from_wire(wire).question[0].name.to_text(omit_final_dot=True).lower()
        self.records[name, "A"] = [random.choice(self.addresses)]
        return super()._answer(wire)


class Pebble(Child):
    """The authority; it looks names up at `names` and finds every one at one of `addresses`.

    With `dns_port` it asks the name server at that port instead.

    Attributes:
        directory: its URL.
        ca: who vouches for that URL.
        http_port, tls_port: where it asks.
    """

    def __init__(
        self, folder: Path, addresses: Sequence[str], dns_port: int = 0, /, **environment: str
    ) -> None:
        require("pebble")
        folder.mkdir(parents=True, exist_ok=True)
        self.names = RoundRobin(addresses)
        self.http_port, self.tls_port = free_port(), free_port()
        self._port, self._management_port = free_port(), free_port()
        authority = Authority(folder)
        files, self.ca = authority.sign("localhost"), authority.ca
        self.directory = f"https://localhost:{self._port}/dir"
        self._config = folder / "pebble.json"
        self.settings: dict[str, object] = {
            "listenAddress": f"127.0.0.1:{self._port}",
            "managementListenAddress": f"127.0.0.1:{self._management_port}",
            "certificate": str(files.cert),
            "privateKey": str(files.key),
            "httpPort": self.http_port,
            "tlsPort": self.tls_port,
        }
        argv = [tool("pebble"), "-config", str(self._config)]
        argv += ["-dnsserver", f"127.0.0.1:{dns_port or self.names.port}"]
        faults = {
            "PEBBLE_WFE_NONCEREJECT": str(NONCES_REFUSED_PERCENT),
            "PEBBLE_VA_ALWAYS_VALID": "0",
            "PEBBLE_VA_SLEEPTIME": "1",
        }
        super().__init__("pebble", argv, folder / "pebble.log", {**faults, **environment})

    def start(self) -> None:
        self._config.write_text(json.dumps({"pebble": self.settings}))
        super().start()
        wait_until(self._answers, "the authority answers")

    def _answers(self) -> bool:
        assert self.is_running, self.output()[-2000:]
        try:
            with socket.create_connection(("127.0.0.1", self._port), timeout=1):
                return True
        except OSError:
            return False

    def root(self) -> str:
        """The certificate that the issued ones lead to, PEM; another one after each start."""
        url = f"https://localhost:{self._management_port}/roots/0"
        context = ssl.create_default_context(cafile=self.ca)
        with urllib.request.urlopen(url, context=context) as response:
            return str(response.read().decode())


def shown(address: str, port: int, name: str, root: str) -> bytes | None:
    """The certificate, DER, that a client of `name` sees who believes `root`; None: he refuses."""
    context = ssl.create_default_context(cadata=root)
    try:
        with (
            socket.create_connection((address, port), timeout=60) as plain,
            context.wrap_socket(plain, server_hostname=name) as tls,
        ):
            return tls.getpeercert(binary_form=True)
    except ssl.SSLCertVerificationError:
        return None
