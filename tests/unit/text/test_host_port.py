import pytest

from meshlb.text.host_port import in_ascii, in_brackets, split_port, with_scheme


@pytest.mark.parametrize(
    ("text", "host", "port"),
    [("a:80", "a", "80"), ("a", "a", ""), ("[::1]:80", "::1", "80"), ("[::1]", "::1", "")],
)
def test_only_an_ipv6_address_stands_in_brackets(text: str, host: str, port: str) -> None:
    assert split_port(text) == (host, port)
    assert in_brackets(host) == in_brackets(in_brackets(host)) == text.removesuffix(":80")


@pytest.mark.parametrize(
    ("typed", "sent"),
    [
        ("bu\N{COMBINING DIAERESIS}cher.example", "xn--bcher-kva.example"),
        ("例え。テスト", "xn--r8jz45g.xn--zckzah"),
        ("https://BÜCHER.example:8443/für", "https://xn--bcher-kva.example:8443/für"),
        ("a:\N{FULLWIDTH DIGIT EIGHT}0", "a:\N{FULLWIDTH DIGIT EIGHT}0"),
    ],
)
def test_only_the_host_is_spelled_in_ascii(typed: str, sent: str) -> None:
    assert in_ascii(typed) == sent


def test_a_default_scheme_does_not_replace_a_given_one() -> None:
    assert with_scheme("[::1]:80", "tcp") == "tcp://[::1]:80"
    assert with_scheme("https://a.test", "tcp") == "https://a.test"
