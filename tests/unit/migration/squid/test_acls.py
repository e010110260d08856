"""ACLs of Squid that meshlb cannot test."""

import pytest

from tests.unit.migration.importing import imported, listener_of
from tests.unit.migration.squid.samples import ALLOW, CLOSED, OPEN, PORT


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


@pytest.mark.parametrize("lines", [("-i ann", "BOB"), ("BOB", "-i ann"), ("BOB -i ann",)])
def test_users_of_whom_only_some_ignore_case_are_not_converted(tmp_path, lines):
    acls = "".join(f"acl x proxy_auth {each}\n" for each in lines)
    text = f"{PORT}auth_param basic program /ldap\n{acls}http_access deny x{ALLOW}"
    assert listener_of(imported(text, tmp_path, has_files=True))["access"] == [CLOSED, OPEN]


def test_a_domain_of_numbers_matches_the_end_of_an_address():
    found = imported(f"{PORT}acl x dstdomain -n .0.2\nhttp_access deny x{ALLOW}")
    assert listener_of(found)["access"] == [CLOSED | {"host_regex": [r"(^|\.)0\.2$"]}, OPEN]


def test_values_after_a_file_allow_nothing_as_in_squid(tmp_path):
    (tmp_path / "staff").write_text("10.0.0.1\n")
    acl = f'acl x src 10.0.0.2 "{tmp_path}/staff" 10.0.0.3 "{tmp_path}/guests"'
    found = imported(f"{PORT}{acl}\nhttp_access allow x\n")
    assert listener_of(found)["access"] == [OPEN | {"from": ["10.0.0.2/32", "10.0.0.1/32"]}]
    assert found.notes.has_losses
