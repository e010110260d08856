"""A variable that only copies the host or the path is tested like its source."""

import pytest

from tests.unit.migration.importing import HAPROXY, ends, http_answer, imported, served

COPY = "http-request set-var(txn.p) path"
DENY = "http-request deny unless { var(txn.p) -m beg /public }"
PFSENSE = r"""
    acl wiki var(txn.txnhost) -m str -i wiki.a.test
    acl api var(txn.txnpath) -m beg -i /api
    acl aclcrt_www var(txn.txnhost) -m reg -i ^([^\.]*)\.a\.test(:([0-9]){1,5})?$
    http-request set-var(txn.txnhost) hdr(host)
    http-request set-var(txn.txnpath) path
    use_backend wiki if wiki !api aclcrt_www
"""


def test_the_hosts_and_paths_of_pfsense_reach_their_backends() -> None:
    found = imported(HAPROXY % PFSENSE + "backend wiki\n server w 10.0.0.2:80\n")
    assert ends(found, "/", "/api", host="wiki.a.test") == ["wiki", "app"]
    assert ends(found, "/", host="b.a.test") == ["app"]


def test_a_backend_can_refuse_by_its_own_copy() -> None:
    found = imported(HAPROXY % COPY + f"{COPY}\n{DENY}\n")
    assert ends(found, "/public", "/private") == ["app", "403"]


@pytest.mark.parametrize(
    "rules",
    [
        (DENY, COPY),
        (f"{COPY} if {{ src 10.0.0.1 }}", DENY),
        (COPY, "http-request set-var(txn.p) str(a) if { src 192.0.2.1 }", DENY),
        (COPY, 'http-request set-var(txn.p) "str($NOT_SET)"', DENY),
        (COPY, "http-request unset-var(txn.p)", DENY),
        (COPY, "http-request set-var(txn.q) src,set-var(txn.p)", DENY),
        (COPY, DENY.replace("http-request deny", "tcp-request content reject")),
        ("http-request set-path /private", COPY, DENY),
        ("http-request allow", COPY, DENY.replace("http-request deny", "redirect location /login")),
    ],
)
def test_a_variable_that_may_have_another_value_admits_nobody(rules: tuple[str, ...]) -> None:
    found = imported(HAPROXY % "\n".join(rules))
    assert http_answer(served(found), "a.test", "/public") == "403"


def test_a_copy_that_adds_the_clients_address_admits_nobody() -> None:
    rules = (
        "http-request set-var(txn.ip) src",
        "http-request set-var(txn.k) hdr(host),concat(@,txn.ip)",
        "http-request redirect location /sorry unless { var(txn.k) -m str a.test@10.0.0.1 }",
    )
    assert http_answer(served(imported(HAPROXY % "\n".join(rules))), "a.test", "/") == "403"
