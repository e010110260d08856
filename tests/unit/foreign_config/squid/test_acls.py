"""ACLs of Squid that meshlb cannot test."""

import pytest

from tests.unit.foreign_config.squid.test_ports import ALLOW, CLOSED, OPEN, PORT
from tests.unit.migration.importing import imported, listener_of


@pytest.mark.parametrize("sign", ["", "!"])
@pytest.mark.parametrize(
    "acl",
    [
        "acl x time 09:00-17:00",
        'acl x dstdomain "/nonexistent/list"',
        "acl x src host.example",
        "acl x src 10.0.0.1-::1",
        r"acl x url_regex \d",
        "acl x any-of x",
        "if 1 = 1\nacl x port 80\nendif",
        "",
    ],
)
def test_an_acl_that_is_not_converted_denies_everything_and_allows_nothing(acl, sign):
    found = imported(f"{PORT}{acl}\nhttp_access allow {sign}x\nhttp_access deny {sign}x{ALLOW}")
    assert listener_of(found)["access"] == [CLOSED, OPEN]
    assert "denies more than it did" in "".join(found.notes.lines())
