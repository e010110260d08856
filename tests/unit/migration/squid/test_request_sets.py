"""The limit on the rules that one line becomes."""

from tests.unit.migration.importing import imported, listener_of
from tests.unit.migration.squid.samples import ALLOW, CLOSED, OPEN, PORT


def test_a_line_with_too_many_alternatives_denies_everything():
    acls = "".join(f"acl a{n} dstdomain -n a{n}.example 10.0.0.{n}\n" for n in range(9))
    found = imported(f"{PORT}{acls}http_access deny a0 a1 a2 a3 a4 a5 a6 a7 a8{ALLOW}")
    assert listener_of(found)["access"] == [CLOSED, OPEN]
