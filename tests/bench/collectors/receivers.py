"""Machines with real collectors, and the messages that these have stored."""

import json
import re
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

from tests.bench.collectors.site import RADIUS_SECRET, Lan, Machine, Message

RSYSLOG = r"""
global(net.enableDNS="off")
module(load="imudp")
module(load="imtcp")
module(load="imrelp")
input(type="imudp" port="514" rcvbufSize="8m")
input(type="imtcp" port="514")
input(type="imrelp" port="2514")
template(name="line" type="string" string="[%fromhost-ip%] %msg%\n")
action(type="omfile" file="{folder}/syslog.log" template="line")
"""

FREERADIUS = """
libdir = /usr/lib/freeradius
security {{
    status_server = yes
}}
client nodes {{
    ipaddr = 10.77.0.0/24
    secret = {secret}
}}
modules {{
    linelog {{
        filename = {folder}/accounting.log
        format = "%{{Acct-Session-Id}}"
    }}
}}
server default {{
    listen {{
        type = acct
        ipaddr = *
        port = 1813
    }}
    accounting {{
        linelog
    }}
}}
"""

LOGGED = re.compile(r"(?:\[([\d.]+)\].*?)?=([a-z-]+)=(\d+)=(\d+)=")
"""A message in a log, after its source address if the collector writes that."""


def samples(machine: Machine) -> list[Message]:
    """Return the samples that the Prometheus of `machine` has."""
    with machine.host.entered(), closing(HTTPConnection("127.0.0.1", 9090, 60)) as connection:
        connection.request("GET", "/api/v1/query?query=number[1h]")
        found = json.load(connection.getresponse())["data"]["result"]
    return [
        Message("remote-write", int(series["metric"]["device"]), int(value))
        for series in found
        for _, value in series["values"]
    ]


class Receiver(Machine):
    """A machine with a collector for each service."""

    def __init__(self, name: str, root: Path, lan: Lan, otlp: str) -> None:
        super().__init__(name, root, lan)
        folder = self.folder
        (folder / "flows").mkdir()
        rsyslog = self.write("rsyslog.conf", RSYSLOG.format(folder=folder))
        self.install("rsyslogd", "-n", "-iNONE", "-f", rsyslog)
        traps = "-fnCXA", "--disableAuthorization=yes", "-F", r"%b %v\n", "-Lf", "traps.log"
        self.install("snmptrapd", *traps, MIBS="", SNMP_PERSISTENT_DIR=str(folder))
        self.write("radiusd.conf", FREERADIUS.format(folder=folder, secret=RADIUS_SECRET))
        self.install("freeradius", "-f", "-l", "stdout", "-d", folder)
        self.install(
            "prometheus",
            f"--config.file={self.write('prometheus.yml', '{}')}",
            "--storage.tsdb.path=samples",
            "--web.enable-remote-write-receiver",
        )
        if otlp:
            self.install(
                next(Path(otlp).glob("lib/*/site-packages/rotel/rotel-agent")),
                *("start", "--exporter=blackhole"),
                *("--debug-log=traces", "--debug-log-verbosity=detailed"),
                *("--otlp-grpc-endpoint=0.0.0.0:4317", "--otlp-http-endpoint=0.0.0.0:4318"),
            )

    def restart(self) -> None:
        """Restart one collector after the other."""
        for program in list(self.programs.values()):
            program.terminate()
            self.start()

    def start(self) -> None:
        if "nfcapd" not in self.programs or not self.programs["nfcapd"].is_running:
            flows = tempfile.mkdtemp(dir=self.folder / "flows")  # Earlier files must stay.
            self.install("nfcapd", "-p", 2055, "-t", 3600, "-w", flows)
        super().start()

    def lose_power(self) -> None:
        """Vanish from the network, but save what has arrived: the proxy has not lost that."""
        self.lan.unplug(self.host)
        self.stop()

    def received(self) -> Iterator[tuple[Message, str]]:
        """Stop, and yield each message with its source address, which is empty if unknown."""
        yield from ((message, "") for message in samples(self))
        self.stop()
        for log in self.folder.glob("*.log"):
            for source, service, device, number in LOGGED.findall(log.read_text(errors="replace")):
                yield Message(service, int(device), int(number)), source
        dump = ["nfdump", "-qN", "-R", self.folder / "flows", "-o", "fmt:%ra %pkt %byt"]
        flows = subprocess.check_output(dump, text=True)
        for source, device, number in re.findall(r"([\d.]+) +(\d+) +(\d+)", flows):
            yield Message("netflow", int(device), int(number)), source
