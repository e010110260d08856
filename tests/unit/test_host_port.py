import pytest

from meshlb.host_port import in_brackets, split_port


@pytest.mark.parametrize(
    ("text", "host", "port"),
    [("a:80", "a", "80"), ("a", "a", ""), ("[::1]:80", "::1", "80"), ("[::1]", "::1", "")],
)
def test_only_an_ipv6_address_stands_in_brackets(text: str, host: str, port: str) -> None:
    assert split_port(text) == (host, port)
    assert in_brackets(host) == in_brackets(in_brackets(host)) == text.removesuffix(":80")
