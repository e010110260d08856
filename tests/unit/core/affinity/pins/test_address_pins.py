"""Addresses that are spelled by chains of pins."""

from hypothesis import given
from hypothesis import strategies as st

from meshlb.core.affinity.pins.address_pins import (
    CODES_PER_FAMILY,
    FORWARD_POOL,
    chain_for,
    pinned_address,
)
from meshlb.core.pins.pin import Pin
from meshlb.model import KeySource, NodeName, SessionKey
from meshlb.wire.messages import Rank

KEY = SessionKey(bytes(range(16)))


def spelled(names) -> str:
    pins = {
        key: Pin(FORWARD_POOL, name, KeySource.SOURCE_IP, 0, Rank.QUORATE, 1, NodeName("a"), 9.0)
        for key, name in names
    }
    return pinned_address(KEY, pins[KEY], pins.get)


@given(st.ip_addresses())
def test_a_chain_spells_its_address_in_one_slot_and_needs_no_new_names(ip):
    chain = list(chain_for(KEY, str(ip)).items())
    assert spelled(chain) == str(ip)
    assert spelled(chain[:-1]) == ""
    assert all(
        key[:2] == KEY[:2] and int(name[1:], 16) < 2 * CODES_PER_FAMILY for key, name in chain
    )


ALIKE = ("10.0.0.5", "10.1.0.5", "11.0.0.5", "12.1.0.5")
"""Addresses with one code."""


@given(st.permutations([each for ip in ALIKE for each in chain_for(KEY, ip).items()]))
def test_claims_that_race_never_spell_a_mixture_of_addresses(claims):
    assert spelled(claims) in ALIKE
