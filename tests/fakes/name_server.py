"""A name server on loopback, by UDP and TCP, whose records the test changes."""

import contextlib
import socket
import threading
from collections.abc import Iterable

import dns.flags
import dns.message
import dns.name
import dns.rcode
import dns.rdatatype
import dns.rrset

DATAGRAM_BYTES_MAX = 1_232


class NameServer:
    """Answers by `records`.

    Attributes:
        records: the texts of the records, by full name and type, such as `("app.test", "A")`.
        ttl_s: of all records.
        rcode: answers everything with this code.
        is_silent: answers nothing.
        refers: offers no recursion, and only names a root server.
        on_edns: what becomes of questions with EDNS: an answer, `refused` or `dropped`.
        asked: the names and types that were asked for.
    """

    def __init__(self, address: str = "127.0.0.1") -> None:
        self.records: dict[tuple[str, str], list[str]] = {}
        self.ttl_s = 1
        self.rcode = dns.rcode.NOERROR
        self.is_silent = False
        self.refers = False
        self.on_edns = "answered"
        self.asked: list[tuple[str, str]] = []
        self.by_tcp = 0
        self._stream = socket.create_server((address, 0))
        self.port: int = self._stream.getsockname()[1]
        self._datagrams = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._datagrams.bind((address, self.port))
        threading.Thread(target=self._serve_datagrams, daemon=True).start()
        threading.Thread(target=self._serve_streams, daemon=True).start()

    def lead(self, name: str, targets: Iterable[tuple[str, str, int]], *, weight: int = 1) -> None:
        """SRV records of `name`: each has a host with its address and a port."""
        targets = list(targets)
        for host, ip, _ in targets:
            self.records[host, "A"] = [ip]
        self.records[name, "SRV"] = [f"0 {weight} {port} {host}." for host, _, port in targets]

    def close(self) -> None:
        for sock in (self._stream, self._datagrams):
            with contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
            sock.close()

    def _serve_datagrams(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                question, source = self._datagrams.recvfrom(4096)
                if not question:
                    return
                answer = self._answer(question)
                if answer is not None:
                    if len(wire := answer.to_wire(max_size=65_535)) > DATAGRAM_BYTES_MAX:
                        answer.answer.clear()
                        answer.flags |= dns.flags.TC
                        wire = answer.to_wire()
                    self._datagrams.sendto(wire, source)

    def _serve_streams(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                stream, _ = self._stream.accept()
                with stream, stream.makefile("rb") as asked:
                    question = asked.read(int.from_bytes(asked.read(2), "big"))
                    answer = self._answer(question)
                    if answer is not None:
                        self.by_tcp += 1
                        wire = answer.to_wire(max_size=65_535)
                        stream.sendall(len(wire).to_bytes(2, "big") + wire)

    def _answer(self, wire: bytes) -> dns.message.Message | None:
        question = dns.message.from_wire(wire)
        name, kind = question.question[0].name, question.question[0].rdtype
        key = name.to_text(omit_final_dot=True).lower(), dns.rdatatype.to_text(kind)
        self.asked.append(key)
        if self.is_silent or (question.edns >= 0 and self.on_edns == "dropped"):
            return None
        answer = dns.message.make_response(question)
        if question.edns >= 0 and self.on_edns == "refused":
            answer.use_edns(False)
            answer.set_rcode(dns.rcode.FORMERR)
            return answer
        if self.refers:
            answer.authority.append(dns.rrset.from_text(".", 1, "IN", "NS", "root.test."))
            return answer
        answer.flags |= dns.flags.RA
        records = self.records.get(key)
        if self.rcode != dns.rcode.NOERROR:
            answer.set_rcode(self.rcode)
        elif records:
            answer.answer.append(dns.rrset.from_text(name, self.ttl_s, "IN", key[1], *records))
        elif not any(known == key[0] for known, _ in self.records):
            answer.set_rcode(dns.rcode.NXDOMAIN)
        return answer
