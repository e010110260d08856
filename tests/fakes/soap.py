"""Envelopes as SOAP clients and services write them."""

import struct

SOAP_11 = "http://schemas.xmlsoap.org/soap/envelope/"
SOAP_12 = "http://www.w3.org/2003/05/soap-envelope"
CLIENT_ID = "{http://ws.apache.org/ns/synapse}ClientID"
GROUP_ID = "{http://ws.apache.org/namespaces/axis2}ServiceGroupId"


def envelope(*headers: str, version: str = SOAP_11, body: str = "<ask xmlns='urn:shop'/>") -> str:
    return (
        f'<s:Envelope xmlns:s="{version}"><s:Header>{"".join(headers)}</s:Header>'
        f"<s:Body>{body}</s:Body></s:Envelope>"
    )


def element(name: str, text: str) -> str:
    namespace, _, local = name[1:].partition("}")
    return f'<p:{local} xmlns:p="{namespace}">{text}</p:{local}>'


def reply_to(text: str) -> str:
    """How Axis2 hands out the key of a session."""
    return (
        '<a:ReplyTo xmlns:a="http://www.w3.org/2005/08/addressing"><a:Address>urn:x</a:Address>'
        f"<a:ReferenceParameters>{element(GROUP_ID, text)}</a:ReferenceParameters></a:ReplyTo>"
    )


def part(content: bytes, *fields: bytes) -> bytes:
    """Return a part of a message whose boundary is `uuid:7f`."""
    return b"\r\n".join((b"--uuid:7f", *fields, b"", content, b""))


def dime(content: bytes) -> bytes:
    """Return the first record of a message."""
    head = struct.pack("!BBHHHI", 0x0C, 0x20, 0, 7, len(SOAP_11), len(content))
    return head + b"cid:id0\0" + SOAP_11.encode() + bytes(-len(SOAP_11) % 4) + content
