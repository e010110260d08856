"""The scenarios of operators' overrides: of backend states, and of secrets."""

import itertools

import pytest

from meshlb.core.configuration.keyring import KeyBook
from meshlb.model import (
    BackendName,
    BackendState,
    ClusterSecret,
    HashKey,
    NodeName,
    PoolName,
)
from meshlb.store.files import NO_CLUSTER, overrides_file
from meshlb.wire.messages import BackendOverride, InstalledKey, KeyOverride, KeyringState
from meshlb.wire.seal import key_id_of
from tests.fakes.collaborators import bare_overrides
from tests.scenarios.forms import Fields, load, named

FILE = load("overrides")


def secret(digit: int) -> ClusterSecret:
    return ClusterSecret(bytes([digit]) * 32)


def state(
    *,
    installed: tuple[InstalledKey, ...] = (),
    removed: tuple[KeyOverride, ...] = (),
    use: KeyOverride | None = None,
    hash_key: HashKey = HashKey(b"h" * 32),  # noqa: B008 - a value, and never changed
    born_ms: int = 0,
) -> KeyringState:
    """What a peer knows; the rest of it is about itself."""
    own = key_id_of(secret(0))
    return KeyringState(installed, removed, use, (own,), own, hash_key, born_ms)


def override(fields: Fields) -> KeyringState:
    stamp_ms, by = fields["stamp_ms"], NodeName(fields["by"])
    if "install" in fields:
        return state(installed=(InstalledKey(secret(fields["install"]), stamp_ms, by),))
    key_id = key_id_of(secret(fields.get("use", fields.get("remove"))))
    made = KeyOverride(key_id, stamp_ms, by)
    return state(use=made) if "use" in fields else state(removed=(made,))


@pytest.mark.parametrize("scenario", named(FILE["backend"]))
def test_the_latest_override_of_a_backend_stays(scenario: Fields) -> None:
    told = [
        BackendOverride(
            PoolName("app"),
            BackendName("s1"),
            BackendState(fields["state"]),
            fields["stamp_ms"],
            NodeName(fields["by"]),
        )
        for fields in scenario["told"]
    ]
    for order in itertools.permutations(told):
        overrides = bare_overrides(NodeName("a"), overrides_file(None, NO_CLUSTER))
        for said in (*order, order[0]):
            overrides.merge([said])
        assert [said.state.value for said in overrides.all()] == [scenario["expect"]]


@pytest.mark.parametrize("scenario", named(FILE["keyring"]))
def test_a_member_holds_the_secrets_of_the_scenario(scenario: Fields) -> None:
    configured = tuple(secret(digit) for digit in scenario["configured"])
    for order in itertools.permutations([override(fields) for fields in scenario["told"]]):
        book = KeyBook.of(configured)
        for said in (*order, order[0]):
            book = book.merge(said)
        keyring = book.keyring()
        assert keyring is not None
        assert keyring.secrets == tuple(secret(digit) for digit in scenario["held"])


@pytest.mark.parametrize("scenario", named(FILE["hash_key"]))
def test_one_hash_key_stays(scenario: Fields) -> None:
    heard = [
        state(hash_key=HashKey(secret(fields["key"])), born_ms=fields["born_ms"])
        for fields in scenario["told"]
    ]
    for order in itertools.permutations(heard):
        book = KeyBook.of((secret(0),))
        for said in order:
            book = book.merge(said)
        assert book.hash_key == secret(scenario["expect"])
