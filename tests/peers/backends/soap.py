"""A SOAP service on Python's own http.server that keeps its sessions in memory, as Axis2 does.

The first answer of a session hands out its ServiceGroupId; who sends it back is counted on, and who
comes with one that this process has not made gets a fault.

Run as `python -m tests.peers.backends.soap --name NAME --port PORT`.
"""

import email
import gzip
import uuid
import zlib
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import ClassVar
from xml.etree import ElementTree

from tests.fakes.servers import Quiet
from tests.fakes.soap import GROUP_ID, SOAP_12, envelope, reply_to
from tests.peers.backends.arguments import parse_arguments

WSDL = """<?xml version="1.0"?>
<definitions name="Counter" targetNamespace="urn:counter" xmlns:t="urn:counter"
    xmlns="http://schemas.xmlsoap.org/wsdl/" xmlns:soap="http://schemas.xmlsoap.org/wsdl/soap/"
    xmlns:x="http://www.w3.org/2001/XMLSchema">
  <types>
    <x:schema targetNamespace="urn:counter" elementFormDefault="qualified">
      <x:element name="Count"><x:complexType><x:sequence/></x:complexType></x:element>
      <x:element name="CountResponse"><x:complexType><x:sequence>
        <x:element name="backend" type="x:string"/><x:element name="calls" type="x:int"/>
      </x:sequence></x:complexType></x:element>
    </x:schema>
  </types>
  <message name="Ask"><part name="parameters" element="t:Count"/></message>
  <message name="Answer"><part name="parameters" element="t:CountResponse"/></message>
  <portType name="Port"><operation name="Count">
    <input message="t:Ask"/><output message="t:Answer"/>
  </operation></portType>
  <binding name="Binding" type="t:Port">
    <soap:binding style="document" transport="http://schemas.xmlsoap.org/soap/http"/>
    <operation name="Count">
      <soap:operation soapAction="urn:counter:Count"/>
      <input><soap:body use="literal"/></input><output><soap:body use="literal"/></output>
    </operation>
  </binding>
  <service name="Counter">
    <port name="Port" binding="t:Binding"><soap:address location="http://counter.test/"/></port>
  </service>
</definitions>
"""

ANSWER = "<CountResponse xmlns='urn:counter'><backend>{}</backend><calls>{}</calls></CountResponse>"
FAULT = (
    "<s:Fault><faultcode>s:Client</faultcode><faultstring>no such session</faultstring></s:Fault>"
)


class SoapHandler(Quiet, BaseHTTPRequestHandler):
    """GET gives the WSDL, POST counts the calls of a session."""

    protocol_version = "HTTP/1.1"
    backend_name: ClassVar[str]
    calls: ClassVar[dict[str, int]] = {}

    def do_GET(self) -> None:
        self._answer(200, WSDL)

    def do_POST(self) -> None:
        asked = ElementTree.fromstring(self._read_envelope())
        version = asked.tag[1:].partition("}")[0]
        group = next(asked.iter(GROUP_ID), None)
        if group is None:
            key = f"urn:uuid:{uuid.uuid4()}"
            self.calls[key] = 1
            answer = ANSWER.format(self.backend_name, 1)
            self._answer(200, envelope(reply_to(key), body=answer, version=version))
        elif group.text in self.calls:
            self.calls[group.text] += 1
            answer = ANSWER.format(self.backend_name, self.calls[group.text])
            self._answer(200, envelope(body=answer, version=version))
        else:
            self._answer(500, envelope(body=FAULT))

    def _read_envelope(self) -> bytes:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if "Transfer-Encoding" in self.headers:
            while size := int(self.rfile.readline(), 16):
                body += self.rfile.read(size + 2)[:-2]
            self.rfile.readline()
        if "Content-Encoding" in self.headers:
            body = zlib.decompress(body, 32 + zlib.MAX_WBITS)
        if self.headers.get_content_maintype() == "multipart":
            head = f"Content-Type: {self.headers['Content-Type']}\r\n\r\n".encode()
            body = email.message_from_bytes(head + body).get_payload(0).get_payload(decode=True)
        return body

    def _answer(self, status: int, text: str) -> None:
        body = text.encode()
        self.send_response(status)
        media_type = "application/soap+xml" if SOAP_12 in text else "text/xml"
        self.send_header("Content-Type", f"{media_type}; charset=utf-8")
        if "gzip" in self.headers.get("Accept-Encoding", ""):
            body = gzip.compress(body)
            self.send_header("Content-Encoding", "gzip")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


if __name__ == "__main__":
    arguments = parse_arguments()
    SoapHandler.backend_name = arguments.name
    ThreadingHTTPServer(("127.0.0.1", arguments.port), SoapHandler).serve_forever()
