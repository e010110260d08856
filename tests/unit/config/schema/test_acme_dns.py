"""The names for which certificates can be ordered."""

from pathlib import Path

from meshlb.config.schema.acme_dns import ACME_NAME


def test_an_international_wildcard_is_ordered_in_ascii() -> None:
    assert ACME_NAME.read("*.bücher.example", Path()) == "*.xn--bcher-kva.example"
