"""Devices that send numbered messages, and the record of what they have sent."""

import itertools
import json
import socket
import struct
import subprocess
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

from tests.bench.address_tiers import ADDRESSES
from tests.bench.collectors.site import RADIUS_SECRET, Lan, Machine, Message
from tests.fakes.servers import Quiet
from tests.peers.harness.child import wait_until

TICKS_PER_S = 10
TEMPLATE_EVERY_TICKS = 50
SENDING_S_MAX = 1_200

SYSLOG_ACTIONS = {
    "syslog-udp": 'type="omfwd" port="514"',
    "syslog-tcp": 'type="omfwd" protocol="tcp" port="514"',
    "relp": 'type="omrelp" port="2514"',
}
RSYSLOG = 'module(load="imuxsock" SysSock.Name="{folder}/log")\nmodule(load="omrelp")\n'
RSYSLOG_RULE = """
if $msg contains "={service}=" then action({action} target="{target}"
    queue.type="LinkedList" queue.size="50000"
    action.resumeRetryCount="-1" action.resumeInterval="1")
"""


class Ledger:
    """Numbers the messages, and records during which `event` each was sent."""

    def __init__(self) -> None:
        self.event = ""
        self.sent: dict[Message, str] = {}
        self._numbers = itertools.count(1)

    def next(self, service: str, device: int) -> Message:
        message = Message(service, device, next(self._numbers))
        self.sent[message] = self.event
        return message


def trap(message: Message) -> bytes:
    """Return an SNMPv2c trap `linkDown`, with the message as `sysDescr`."""
    integer, text, oid, sequence, time_ticks, trap_pdu = 0x02, 0x04, 0x06, 0x30, 0x43, 0xA7

    def ber(tag: int, *parts: bytes) -> bytes:
        return bytes([tag, sum(map(len, parts))]) + b"".join(parts)

    values = {
        "2b06010201010300": ber(time_ticks, b"\1"),
        "2b060106030101040100": ber(oid, bytes.fromhex("2b0601060301010503")),
        "2b06010201010100": ber(text, str(message).encode()),
    }
    bindings = [ber(sequence, ber(oid, bytes.fromhex(key)), value) for key, value in values.items()]
    no_error = ber(integer, b"\0") * 2
    pdu = ber(trap_pdu, ber(integer, b"\1"), no_error, ber(sequence, *bindings))
    return ber(sequence, ber(integer, b"\1"), ber(text, b"public"), pdu)


def netflow(message: Message, tick: int) -> bytes:
    """Return a NetFlow v9 packet, whose flow has the device as packets and the number as bytes."""
    sets = [struct.pack("!2H4I", 256, 20, 1, 2, message.device, message.number)]
    if tick % TEMPLATE_EVERY_TICKS == 5 * message.device:
        sets.insert(0, struct.pack("!12H", 0, 24, 256, 4, 8, 4, 12, 4, 2, 4, 1, 4))
    header = struct.pack("!2H4I", 9, len(sets), 1000, int(time.time()), tick, message.device)
    return header + b"".join(sets)


class Device(Machine):
    """A machine that sends syslog, traps, NetFlow and RADIUS to one floating address."""

    def __init__(self, number: int, root: Path, lan: Lan, ledger: Ledger) -> None:
        super().__init__(f"d{number}", root, lan)
        self.number = number
        self._ledger = ledger
        self._target = ADDRESSES[number % len(ADDRESSES)]
        self._local = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        with self.host.entered():
            self._sock = socket.socket(type=socket.SOCK_DGRAM)
        text = RSYSLOG.format(folder=self.folder)
        for service, action in SYSLOG_ACTIONS.items():
            text += RSYSLOG_RULE.format(service=service, action=action, target=self._target)
        self.install("rsyslogd", "-n", "-iNONE", "-f", self.write("rsyslog.conf", text))
        self.write("dictionary", "ATTRIBUTE Acct-Session-Id 44 string\n")  # It loads quickly.
        self.start()
        wait_until((self.folder / "log").exists, "rsyslog has started")

    def log(self) -> None:
        """Give rsyslog a line for each of its protocols."""
        for service in SYSLOG_ACTIONS:
            line = f"<14>app: {self._ledger.next(service, self.number)}{'x' * 100}"
            self._local.sendto(line.encode(), f"{self.folder}/log")

    def send(self, tick: int) -> None:
        """Send the messages of one tick."""
        self.log()
        self._sock.sendto(trap(self._ledger.next("traps", self.number)), (self._target, 162))
        flow = netflow(self._ledger.next("netflow", self.number), tick)
        self._sock.sendto(flow, (self._target, 2055))

    def account(self) -> None:
        """Send a RADIUS request, up to three times and five seconds apart."""
        request = f'Acct-Session-Id = "{self._ledger.next("radius", self.number)}"'
        argv = ["radclient", "-q", "-r3", "-t5", "-D", self.folder, "-d", self.folder]
        argv += [f"{self._target}:1813", "acct", RADIUS_SECRET]
        with self.host.entered():
            subprocess.run(argv, input=request, text=True, capture_output=True, check=False)


class Agent(Machine):
    """A machine that sends samples and spans; each floating address counts as one device."""

    def __init__(self, root: Path, lan: Lan, ledger: Ledger, otlp: str) -> None:
        super().__init__("agent", root, lan)
        self._ledger = ledger
        self._span_services = ("otlp-grpc", "otlp-http") if otlp else ()
        self._local = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._serve_metrics(ledger)
        job = {
            "job_name": "bench",
            "scrape_interval": "500ms",
            "static_configs": [{"targets": ["127.0.0.1:9100"]}],
        }
        writes = [
            {
                "url": f"http://{address}:9090/api/v1/write",
                "queue_config": {"batch_send_deadline": "500ms"},
                "write_relabel_configs": [
                    {"source_labels": ["device"], "regex": str(device), "action": "keep"}
                ],
            }
            for device, address in enumerate(ADDRESSES)
        ]
        self.write("prometheus.yml", json.dumps({"scrape_configs": [job], "remote_write": writes}))
        self.install("prometheus", "--config.file=prometheus.yml", "--storage.tsdb.path=samples")
        if otlp:
            script = Path(__file__).with_name("spans.py")
            python = Path(otlp, "bin/python")
            self.install(python, "-I", script, "spans", *ADDRESSES, no_proxy=",".join(ADDRESSES))
        self.start()
        if otlp:
            wait_until((self.folder / "spans").exists, "the SDK has started")

    def _serve_metrics(self, ledger: Ledger) -> None:
        class Metrics(Quiet, BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                response = "HTTP/1.0 200 OK\r\nContent-Type: text/plain\r\n\r\n"
                for device in range(len(ADDRESSES)):
                    number = ledger.next("remote-write", device).number
                    response += f'number{{device="{device}"}} {number}\n'
                self.wfile.write(response.encode())
                self.close_connection = True

        with self.host.entered():
            server = HTTPServer(("127.0.0.1", 9100), Metrics)
        threading.Thread(target=server.serve_forever, daemon=True).start()

    def trace(self) -> None:
        """Make a span for each protocol and address."""
        for service, device in itertools.product(self._span_services, range(len(ADDRESSES))):
            message = self._ledger.next(service, device)
            self._local.sendto(str(message).encode(), f"{self.folder}/spans")


@contextmanager
def sending(devices: Sequence[Device], agent: Agent) -> Iterator[None]:
    """Let all machines send until the block ends."""
    is_over = threading.Event()

    def send() -> None:
        began_at = time.monotonic()
        for tick in range(SENDING_S_MAX * TICKS_PER_S):
            if is_over.wait(began_at + tick / TICKS_PER_S - time.monotonic()):
                return
            for device in devices:
                device.send(tick)
                if tick % TICKS_PER_S == device.number:
                    threads.submit(device.account)
            if tick % TICKS_PER_S == 0:
                agent.trace()

    with ThreadPoolExecutor(20 * len(devices)) as threads:
        sender = threads.submit(send)
        try:
            yield
        finally:
            is_over.set()
            sender.result()
