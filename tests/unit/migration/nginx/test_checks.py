"""The health checks of NGINX Plus."""

import tomllib

from tests.unit.migration.importing import imported


def test_a_match_is_carried_over_and_the_rest_is_named() -> None:
    found = imported("""http {
        upstream app { server 10.0.0.1; }
        match well { status 200 204; body !~ "closed$"; header A = b; }
        server { listen 80; location / {
            proxy_pass http://app; health_check uri=/up interval=5 match=well;
        } }
    }""")
    assert tomllib.loads(found.text)["pool"]["app"]["health"] == {
        "path": "/up",
        "host": "app",
        "timeout": "5s",
        "interval": "5s",
        "status": "200,204",
        "reject_regex": r"closed\n?$",
    }
    assert any("header A = b" in line for line in found.notes.lines())


def test_a_match_of_datagrams_becomes_a_step() -> None:
    found = imported(r"""stream {
        upstream app { server 10.0.0.1:53; }
        match well { send \x00\xff; expect ~* ok; }
        server { listen 53 udp; proxy_pass app; health_check match=well udp; }
    }""")
    assert tomllib.loads(found.text)["pool"]["app"]["health"] == {
        "protocol": "udp",
        "timeout": "5s",
        "step": [{"send_hex": "00ff", "expect_regex": "(?i)ok"}],
    }
