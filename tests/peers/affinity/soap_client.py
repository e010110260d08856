"""A real SOAP client that goes from node to node."""

from collections.abc import Sequence
from typing import Any

import zeep
from lxml import etree

from tests.fakes.soap import GROUP_ID


class Addressing(zeep.Plugin):
    """Sends the reference parameters back, as WS-Addressing asks of a client."""

    def __init__(self) -> None:
        self.given: list[Any] = []

    def ingress(self, envelope: Any, http_headers: Any, operation: Any) -> Any:
        self.given = list(envelope.iter(GROUP_ID)) or self.given
        return envelope, http_headers

    def egress(self, envelope: Any, http_headers: Any, operation: Any, options: Any) -> Any:
        header = zeep.wsdl.utils.get_or_create_header(envelope)
        header.extend(etree.fromstring(etree.tostring(each)) for each in self.given)
        return envelope, http_headers


class SoapClient:
    """A client that asks one node after the other, as long as they are among its `ports`."""

    def __init__(self, ports: Sequence[int]) -> None:
        transport = zeep.Transport(timeout=60, operation_timeout=60)
        transport.session.trust_env = False  # No proxy but those under test.
        self.ports = ports
        urls = {port: f"http://127.0.0.1:{port}/" for port in ports}
        self.addressing = Addressing()
        client = zeep.Client(
            f"{urls[ports[0]]}?wsdl", transport=transport, plugins=[self.addressing]
        )
        self._services = {
            port: client.create_service("{urn:counter}Binding", url) for port, url in urls.items()
        }
        self._asked = 0

    def count(self, *headers: str) -> tuple[str, int]:
        """Who has answered, and how many calls of the session it knows of."""
        service = self._services[self.ports[self._asked % len(self.ports)]]
        self._asked += 1
        answer = service.Count(_soapheaders=[etree.fromstring(each) for each in headers])
        return answer.backend, answer.calls
