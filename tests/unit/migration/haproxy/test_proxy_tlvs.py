"""The extensions of HAProxy's PROXY header become `proxy_tlvs`, or get a note."""

import pytest

from tests.unit.migration.importing import pool_and_notes

OLD_FILE = """
defaults
    mode %s
listen a
    bind :1883
    server s1 10.0.0.1:1883 %s
    server s2 10.0.0.2:1883 %s
"""


@pytest.mark.parametrize(
    ("params", "tlvs", "note"),
    [
        ("send-proxy-v2-ssl", ["ssl"], "verify result 1"),
        ("send-proxy-v2-ssl-cn", ["ssl-cn"], "verify result 1"),
        ("send-proxy-v2 proxy-v2-options authority", ["authority"], ""),
        ("send-proxy-v2 proxy-v2-options cert-cn,crc32c", ["ssl-cn"], "only the extensions in"),
    ],
)
def test_the_extensions_are_converted(params: str, tlvs: list[str], note: str) -> None:
    pool, notes = pool_and_notes(OLD_FILE % ("tcp", params, params))
    assert (pool["proxy_protocol"], pool["proxy_tlvs"]) == ("v2", tlvs)
    assert note in notes if note else not notes


@pytest.mark.parametrize(
    ("mode", "second", "note"),
    [
        ("http", "send-proxy-v2-ssl", "only TCP listeners"),
        ("tcp", "send-proxy-v2", "differ between"),
    ],
)
def test_extensions_that_cannot_be_sent_get_a_note(mode: str, second: str, note: str) -> None:
    pool, notes = pool_and_notes(OLD_FILE % (mode, "send-proxy-v2-ssl", second))
    assert (pool["proxy_protocol"], "proxy_tlvs" in pool) == ("v2", False)
    assert note in notes


@pytest.mark.parametrize(
    ("defaults", "params"),
    [
        (["proxy-v2-options ssl,cert-cn"], "proxy-v2-options authority"),
        (["proxy-v2-options ssl", "proxy-v2-options cert-cn"], "proxy-v2-options ssl,authority"),
        ([], "proxy-v2-options ssl,cert-cn proxy-v2-options authority"),
    ],
)
def test_lists_of_extensions_add_up(defaults: list[str], params: str) -> None:
    mode = "\n    default-server ".join(["tcp", "send-proxy-v2", *defaults])
    pool, _ = pool_and_notes(OLD_FILE % (mode, params, params))
    assert sorted(pool["proxy_tlvs"]) == ["authority", "ssl", "ssl-cn"]


def test_a_server_does_not_inherit_the_extensions_of_another() -> None:
    mode = "tcp\n    default-server send-proxy-v2 proxy-v2-options ssl"
    _, notes = pool_and_notes(OLD_FILE % (mode, "proxy-v2-options authority", ""))
    assert "differ between" in notes
