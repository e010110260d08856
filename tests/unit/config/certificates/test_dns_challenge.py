"""The faults of the DNS challenge's settings, and files with TSIG keys."""

import base64
import random
from pathlib import Path

import pytest

from meshlb.config.certificates.dns_challenge import KEY_FILE_BYTES_MAX, read_tsig_key
from meshlb.config.loader import parse
from meshlb.errors import ConfigError

KEY = 'key "acme" {\n\talgorithm hmac-sha256;\n\tsecret "c2Vj//V0cw==";\n};\n'
UPDATES = 'dns = { by = "rfc2136", server = "127.0.0.1:5353"'


@pytest.mark.parametrize(
    ("name", "more", "fault"),
    [
        ("*.Bücher.example", 'dns.by = "nodes"', ""),
        ("*.a.example", 'dns = { by = "nodes", alias = "proofs.bücher.example." }', ""),
        ("*.a.example", 'dns.by = "nodes"', 'do not answer for "_acme-challenge.a.example"'),
        ("*.a.example", "", "a wildcard requires the DNS challenge"),
        ("a.example", 'challenge = "dns-01"', "requires the table `dns`"),
        ("a.example", 'challenge = "http-01"\ndns.by = "command"', 'expected "dns-01"'),
        ("192.0.2.1", 'dns.by = "command"', "cannot prove control of the address"),
        *(
            (name, 'dns.by = "command"', "at least two labels")
            for name in ("*.example", "*.*.a.example", "a*.b.example", "*.192.0.2.1")
        ),
        ("a.example", UPDATES + "}", "key_file: required"),
        ("a.example", UPDATES + ', key_file = "gone" }', "No such file"),
        ("a.example", UPDATES.replace("rfc2136", "command") + "}", "server: has no effect"),
    ],
)
def test_each_fault_is_reported_once(tmp_path: Path, name: str, more: str, fault: str) -> None:
    text = f"""
node.data_dir = "state"
dns = {{ bind = [], names = ["bücher.example"], nameservers = ["n.s"], addresses = ["192.0.2.1"] }}
[[listener]]
name = "web"
bind = "127.0.0.1:8443"
routes = [{{ refuse = 403 }}]
[listener.tls.acme]
names = ["{name}"]
{more}"""
    found = []
    try:
        parse(text, directory=tmp_path)
    except ConfigError as error:
        found = [*error.faults]
    assert [fault in each for each in found] == ([True] if fault else []), found


@pytest.mark.parametrize(
    "text",
    [
        KEY,
        "\ufeff" + KEY.replace("\n", "\r\n"),
        f'# key "old"\n/* a\nb */{KEY}// end',
        'key acme{secret "c2Vj //V0cw==";algorithm "HMAC-SHA256";};',
    ],
)
def test_a_key_is_read_as_people_save_it(tmp_path: Path, text: str) -> None:
    (tmp_path / "key").write_text(text)
    assert read_tsig_key(tmp_path / "key") == ("acme", "hmac-sha256", "c2Vj//V0cw==")


def test_only_the_start_of_a_large_file_is_read(tmp_path: Path) -> None:
    (tmp_path / "key").write_text("\n" * KEY_FILE_BYTES_MAX + KEY)
    with pytest.raises(ValueError, match="expected one key"):
        read_tsig_key(tmp_path / "key")


def test_a_damaged_key_is_usable_or_refused_without_being_quoted(tmp_path: Path) -> None:
    draw, path, reasons = random.Random(1), tmp_path / "key", set()
    for _ in range(500):
        at = draw.randrange(len(KEY))
        path.write_text(KEY[:at] + draw.choice('"{;/*#=a é\n') + KEY[at + draw.randrange(3) :])
        try:
            key = read_tsig_key(path)
        except ValueError as error:
            reasons.add(str(error))
        else:
            assert base64.b64decode(key.secret, validate=True)
    assert len(reasons) == 3
