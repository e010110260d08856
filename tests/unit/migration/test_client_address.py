"""An import names the senders and the header that the old proxy believed."""

import pytest

from tests.unit.migration.importing import HAPROXY, imported, listener_of, served

EVERYBODY = ["0.0.0.0/0", "::/0"]
FRONT = "set_real_ip_from 10.0.9.0/24;"
RULES = "allow 10.1.0.0/16; deny all;"
SERVER = "server { listen 80 %s; %s location / { %s proxy_pass http://10.0.0.1; } }"
STREAM = "stream { server { listen 80 proxy_protocol; %s %s proxy_pass 10.0.0.1:80; } }"


@pytest.mark.parametrize(
    "text",
    [
        HAPROXY % "tcp-request connection expect-proxy layer4",
        HAPROXY.replace(":80\n", ":80 accept-proxy\n", 1) % "",
    ],
)
def test_haproxy_believes_the_proxy_header_of_everybody(text):
    assert list(served(imported(text)).proxy_protocol_from) == EVERYBODY


@pytest.mark.parametrize(
    ("text", "senders", "is_closed"),
    [
        (STREAM % (FRONT, RULES), ["10.0.9.0/24"], False),
        (STREAM % ("", RULES), EVERYBODY, True),
        *(
            ("http { " + SERVER % ("proxy_protocol", lines, RULES) + " }", senders, is_closed)
            for lines, senders, is_closed in (
                (FRONT + "real_ip_header proxy_protocol;", ["10.0.9.0/24"], False),
                (FRONT + "real_ip_header X-Forwarded-For;", EVERYBODY, True),
                ("", EVERYBODY, True),
            )
        ),
    ],
)
def test_an_address_rule_stays_if_nginx_believed_the_same_senders(text, senders, is_closed):
    found = imported(text)
    assert listener_of(found)["proxy_protocol_from"] == senders
    assert ("CLOSED NOW" in found.text) == is_closed


@pytest.mark.parametrize(
    ("sender", "written", "note"),
    [
        ("10.0.8.5/24", ["10.0.8.0/24"], None),
        ("unix:", [], None),
        ("lb.internal", [], "lb.internal: write its addresses into `proxy_protocol_from`"),
    ],
)
def test_no_sender_of_nginx_is_dropped_in_silence(sender, written, note):
    lines = f"{FRONT} set_real_ip_from {sender};"
    server = SERVER % ("proxy_protocol", f"{lines} real_ip_header proxy_protocol;", "")
    for text in STREAM % (lines, ""), f"http {{ {server} }}":
        found = imported(text)
        assert listener_of(found)["proxy_protocol_from"] == ["10.0.9.0/24", *written]
        notes = "\n".join(found.notes.lines())
        assert note in notes if note else "proxy_protocol_from" not in notes


def test_a_listener_that_no_sender_can_reach_has_a_note():
    found = imported(STREAM.replace("listen 80", "listen [::]:80") % (FRONT, ""))
    assert "no sender can reach [::]:80" in "\n".join(found.notes.lines())


def test_the_header_of_nginxs_trusted_proxies_is_written():
    lines = FRONT + "real_ip_header X-Forwarded-For; real_ip_recursive on;"
    found = imported("http { " + SERVER % ("", lines, RULES) + " }")
    assert served(found).client_header == "X-Forwarded-For"
    assert "CLOSED NOW" not in found.text
