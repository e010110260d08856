"""BIND with zones that accept signed updates; it asks no other server."""

import base64
import os
from contextlib import suppress
from pathlib import Path

import dns.message
import dns.query
import dns.rdatatype

from tests.peers.harness.backends import require, tool
from tests.peers.harness.child import Child, wait_until
from tests.peers.harness.ports import free_port

CONFIG = """
options {
    directory "%(folder)s"; pid-file none; session-keyfile none;
    listen-on port %(port)d { 127.0.0.1; }; listen-on-v6 { none; };
    recursion no; dnssec-validation no; notify no;
};
controls { };
include "%(folder)s/acme.key";
zone "shop.test" { type primary; file "shop"; update-policy { grant acme zonesub TXT; }; };
zone "locked.test" { type primary; file "locked"; };
"""

ZONE = """$TTL 1
@ SOA ns root 1 1 1 1 1
@ NS ns
ns A 127.0.0.1
* CNAME ns
_acme-challenge TXT "of-another-client"
_acme-challenge.moved CNAME proofs
"""


def new_key() -> str:
    secret = base64.b64encode(os.urandom(32)).decode()
    return f'key "acme" {{\n\talgorithm hmac-sha256;\n\tsecret "{secret}";\n}};\n'


def texts(port: int, name: str, address: str = "127.0.0.1") -> list[str]:
    """Return the TXT records that the name server at `port` has for `name`."""
    answer = dns.query.tcp(dns.message.make_query(name, "TXT"), address, 30, port).answer
    found = (each for rrset in answer for each in rrset if rrset.rdtype == dns.rdatatype.TXT)
    return sorted(each.strings[0].decode() for each in found)


class DynamicZones(Child):
    """The key in `key_file` may update `shop.test`, but not `locked.test`."""

    def __init__(self, folder: Path) -> None:
        require("named")
        folder.mkdir()
        self.port, self.key_file = free_port(), folder / "acme.key"
        self.key_file.write_text(new_key())
        for zone in ("shop", "locked"):
            (folder / zone).write_text(ZONE)
        (folder / "named.conf").write_text(CONFIG % {"folder": folder, "port": self.port})
        argv = [tool("named"), "-g", "-4", "-n", "1", "-c", str(folder / "named.conf")]
        super().__init__("named", argv, folder / "named.log", {})

    def start(self) -> None:
        super().start()
        wait_until(self._has_loaded, "BIND has loaded its zones")

    def _has_loaded(self) -> bool:
        assert self.is_running, self.output()[-2000:]
        with suppress(OSError):
            return all(texts(self.port, f"_acme-challenge.{z}.test") for z in ("shop", "locked"))
        return False
