"""BIND, rsyslog and FreeRADIUS on loopback, each with its own client program."""

import abc
import os
import shutil
import subprocess
import uuid
from pathlib import Path

from tests.peers.harness.child import Child, wait_until
from tests.peers.harness.ports import free_port

PATH = f"{os.environ['PATH']}:/usr/sbin"
ANSWER_S_MAX = 60


def _output(*argv: str, given: str = "") -> str:
    return subprocess.run(argv, input=given, capture_output=True, text=True, check=False).stdout


class UdpServer(Child, abc.ABC):
    """A server whose answers have its name."""

    programs: tuple[str, str]
    """The server and its client."""
    arguments: str
    files: tuple[tuple[str, str], ...]

    def __init__(self, name: str, folder: Path) -> None:
        self.port, self.folder = free_port(), folder / self.programs[0] / name
        self.folder.mkdir(parents=True, mode=0o700)
        values = {"name": name, "port": self.port, "folder": self.folder}
        for file, text in self.files:
            (self.folder / file).write_text(text % values)
        program = str(shutil.which(self.programs[0], path=PATH))
        super().__init__(name, [program, *(self.arguments % values).split()], self.folder / "log")

    def wait_bound(self) -> None:
        def is_bound() -> bool:
            assert self.is_running, self.output()
            lines = Path("/proc/net/udp").read_text().splitlines()
            return any(line.split()[1] == f"0100007F:{self.port:04X}" for line in lines)

        wait_until(is_bound, f"{self.programs[0]} listens")

    @abc.abstractmethod
    def ask(self, port: int) -> str:
        """Send one datagram to `port`, without a retry; return the server that has got it."""


class Bind(UdpServer):
    """It has one zone, does not recurse, and asks no other server."""

    programs = "named", "dig"
    arguments = "-g -4 -n 1 -c %(folder)s/named.conf"
    files = (
        (
            "named.conf",
            """
            options {
                directory "%(folder)s"; pid-file none; session-keyfile none;
                listen-on port %(port)d { 127.0.0.1; }; listen-on-v6 { none; };
                recursion no; dnssec-validation no; notify no;
                query-source address 127.0.0.1;
            };
            controls { };
            zone "test" { type primary; file "zone"; };
            """,
        ),
        ("zone", "$TTL 1\n@ SOA @ root 1 1 1 1 1\n@ NS @\n@ A 127.0.0.1\n@ TXT %(name)s\n"),
    )

    def ask(self, port: int) -> str:
        options = f"-r @127.0.0.1 -p {port} +norecurse +tries=1 +time={ANSWER_S_MAX} test. TXT"
        # BIND opens its port a moment before it has loaded its zones.
        for _ in range(100):
            if "SERVFAIL" not in (answer := _output("dig", *options.split())):
                break
        return answer.split('"')[1] if '"' in answer else answer


class Rsyslog(UdpServer):
    programs = "rsyslogd", "logger"
    arguments = "-n -iNONE -f %(folder)s/rsyslog.conf"
    files = (
        (
            "rsyslog.conf",
            """
            global(processInternalMessages="on" net.enableDNS="off" localHostname="test")
            module(load="imudp")
            input(type="imudp" address="127.0.0.1" port="%(port)d")
            action(type="omfile" file="%(folder)s/lines")
            """,
        ),
    )

    def ask(self, port: int) -> str:
        line = uuid.uuid4().hex
        _output("logger", "--udp", "--server=127.0.0.1", f"--port={port}", line)

        def receivers() -> str:
            files = self.folder.parent.glob("*/lines")
            return "".join(file.parent.name * file.read_text().count(line) for file in files)

        wait_until(lambda: bool(receivers()), "the line is logged", timeout_s=ANSWER_S_MAX)
        return receivers()


class FreeRadius(UdpServer):
    programs = "freeradius", "radclient"
    arguments = "-f -l stdout -d %(folder)s"
    files = (
        (
            "radiusd.conf",
            """
            proxy_requests = no
            client node {
                ipaddr = 127.0.0.1
                secret = only-for-this-test
            }
            modules {
            }
            server default {
                listen {
                    type = auth
                    ipaddr = 127.0.0.1
                    port = %(port)d
                }
                authorize {
                    update {
                        &control:Auth-Type := Accept
                        &reply:Reply-Message := "%(name)s"
                    }
                }
            }\n""",
        ),
    )

    def ask(self, port: int) -> str:
        options = f"-x -d {self.folder} -r 1 -t {ANSWER_S_MAX} 127.0.0.1:{port} auth"
        request = "User-Name = ada, User-Password = x, Message-Authenticator = 0x00"
        answer = _output("radclient", *options.split(), "only-for-this-test", given=request)
        return answer.rpartition("Reply-Message = ")[2].strip('"\n')
