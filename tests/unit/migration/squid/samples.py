"""Parts of a `squid.conf`, and the rules that an import makes of them."""

from pathlib import Path

OFFICE = Path(__file__).with_name("office.conf")
PORT = "http_port 3128\n"
ALLOW = "\nhttp_access allow all\n"
OPEN, CLOSED = {"allow": ["*:*"], "private": True}, {"deny": ["*:*"]}
