"""Each kind of key keeps its hashes, its labels and the source that its pins record.

Stored pins, older members and connections from before an upgrade depend on these. The vectors are
those of 0.7.1. Add one for a new kind, and change none.
"""

import json
from pathlib import Path

import pytest

from meshlb.config.schema import PoolSettings
from meshlb.core.protocols.first_bytes import FoundKey, KeyedClient
from meshlb.core.protocols.tls.client_identity import ClientIdentity, TlsClient
from meshlb.model import StickyBy
from meshlb.upstream.pool import _make_key_rules
from tests.unit.core.affinity.chooser import NOW, FakePool, request

VECTORS = json.loads(Path(__file__).with_name("key_vectors.json").read_text())


def recorded(options: dict) -> dict[str, str]:
    """Return what a rule with these options records for a request that has keys of all kinds."""
    backends = [{"name": "s1", "address": "127.0.0.1:1"}]
    [rule] = _make_key_rules(
        PoolSettings.model_validate({"sticky": [options], "backend": backends}), ()
    )
    head = request("/Rooms/A%20b;Id=C%20d?Id=E%20f", "Id: G%20h", "Cookie: Id=I%20j")
    head.soap_elements = {"{urn:a}Id": b"K%20l"}
    client = TlsClient(b"192.0.2.1")
    client.identity = ClientIdentity(fingerprint=b"0123abcd")
    if (reader := rule.kind.read_first_bytes) is not None:
        client = KeyedClient.of(client, FoundKey(reader, b"M%20n"))
    pool = FakePool(rule)
    pool.table.is_strict = True  # So that the key of a new cookie is proposed, too.
    proposal = pool.chooser.route(head, client, NOW).proposal
    return {"key": proposal.key.hex(), "source": proposal.by.value, "label": rule.label}


@pytest.mark.parametrize("vector", VECTORS, ids=lambda vector: vector["records"]["label"])
def test_a_rule_records_what_released_nodes_do(vector: dict) -> None:
    assert recorded(vector["rule"]) == vector["records"]


def test_each_kind_has_a_vector() -> None:
    missing = {by.value for by in StickyBy} - {vector["rule"]["by"] for vector in VECTORS}
    assert not missing, f"add a vector for {missing} to key_vectors.json, next to this test"
