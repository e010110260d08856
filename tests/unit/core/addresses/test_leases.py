"""A voter leases an address to one netns at a time, also when it has forgotten what it leased."""

from meshlb.core.addresses.leases import (
    LEASE_S,
    LEASED_MAX,
    REORDER_WINDOW_S,
    SNAPSHOT_AGE_S_MAX,
    AddressLeases,
    LeaseRequest,
    read_snapshot,
)
from meshlb.core.consensus.value import VotersList

VOTERS = VotersList(3, 7, ("a", "b", "c"), may_lease=True)
X, Y = "10.0.0.101", "10.0.0.102"


def ask(netns: int, number: int, *addresses: str, voters: tuple[int, int] = (3, 7)) -> LeaseRequest:
    return LeaseRequest(number, voters, netns, (), addresses, addresses)


def ready() -> AddressLeases:
    """A voter that can have forgotten nothing any more."""
    lender = AddressLeases()
    assert not lender.grant(ask(9, 0), VOTERS, 0.0)
    return lender


def test_an_address_is_leased_to_one_place_at_a_time():
    lender = ready()
    assert lender.grant(ask(1, 1, X), VOTERS, 10.0) == (X,)
    assert lender.grant(ask(2, 1, X, Y), VOTERS, 10.1) == (Y,)
    assert lender.grant(ask(1, 2, X), VOTERS, 12.0) == (X,), "renewed"
    assert lender.grant(ask(2, 2, X), VOTERS, 12.0 + LEASE_S - 0.01) == ()
    assert lender.grant(ask(2, 3, X), VOTERS, 12.0 + LEASE_S) == (X,)


def test_a_request_that_omits_an_address_releases_it():
    lender = ready()
    assert lender.grant(ask(1, 1, X), VOTERS, 10.0) == (X,)
    lender.grant(ask(1, 2), VOTERS, 10.1)
    assert lender.grant(ask(2, 1, X), VOTERS, 10.2) == (X,)


def test_a_question_that_was_overtaken_gets_nothing():
    lender = ready()
    lender.grant(ask(1, 2), VOTERS, 10.0)
    assert lender.grant(ask(1, 1, X), VOTERS, 10.1) == ()
    assert lender.grant(ask(2, 1, X), VOTERS, 10.2) == (X,)


def test_a_machine_whose_clock_was_set_back_with_a_snapshot_gets_leases_again():
    lender = ready()
    assert lender.grant(ask(1, 9_000, X), VOTERS, 10.0) == (X,)
    assert lender.grant(ask(1, 1, X), VOTERS, 9.9 + REORDER_WINDOW_S) == ()
    assert lender.grant(ask(1, 3, X), VOTERS, 10.0 + REORDER_WINDOW_S) == (X,)
    lender.grant(ask(1, 2), VOTERS, 10.1 + REORDER_WINDOW_S)
    assert lender.grant(ask(2, 1, X), VOTERS, 10.2 + REORDER_WINDOW_S) == (), "2 was overtaken"


def test_a_request_under_another_voter_list_gets_no_lease():
    lender = ready()
    assert lender.grant(ask(1, 1, X, voters=(2, 7)), VOTERS, 10.0) == ()
    assert lender.grant(ask(1, 2, X, voters=(3, 8)), VOTERS, 10.0) == ()


def test_a_voter_that_may_have_forgotten_only_renews():
    lender = AddressLeases()
    assert lender.grant(ask(1, 1, X), VOTERS, 10.0) == (), "it has just started"
    assert lender.grant(ask(1, 2, X), VOTERS, 10.0 + LEASE_S) == (X,)
    following = VOTERS._replace(number=4)
    at = 11.0 + LEASE_S
    assert lender.grant(ask(2, 1, Y, voters=(4, 7)), following, at) == ()
    assert lender.grant(ask(1, 3, X, voters=(4, 7)), following, at) == (X,), "it knows this one"
    assert lender.grant(ask(2, 2, Y, voters=(4, 7)), following, at + LEASE_S) == (Y,)


def test_nothing_is_leased_while_voters_decide_on_the_next_list():
    lender = ready()
    deciding = VOTERS._replace(may_lease=False)
    assert lender.grant(ask(1, 1, X), deciding, 10.0) == ()


def test_a_voter_leases_so_many_addresses_and_no_more():
    lender = ready()
    many = [str(number) for number in range(LEASED_MAX + 1)]
    assert len(lender.grant(ask(1, 1, *many), VOTERS, 10.0)) == LEASED_MAX


def test_the_next_process_of_a_voter_inherits_its_leases():
    earlier = AddressLeases(5)
    assert earlier.snapshot(0.0) == b"", "it has counted by no list yet"
    earlier.grant(ask(9, 0), VOTERS, 0.0)
    assert earlier.snapshot(1.0) == b"", "there may be leases that it does not know of"
    earlier.grant(ask(1, 1, X), VOTERS, 10.0)
    left = read_snapshot(earlier.snapshot(10.0))
    lender = AddressLeases(5, left, now=11.0)
    assert lender.grant(ask(2, 1, X, Y), VOTERS, 11.0) == (Y,), "the other one is leased"
    assert lender.grant(ask(1, 1), VOTERS, 11.0) == (), "this question was overtaken"
    assert lender.grant(ask(2, 2, X, Y), VOTERS, 11.1) == (Y,)
    lender.grant(ask(1, 2), VOTERS, 11.2)
    assert lender.grant(ask(2, 3, X, Y), VOTERS, 11.3) == (X, Y), "it was given back"


def test_a_snapshot_from_another_voter_time_or_list_is_ignored():
    earlier = ready()
    earlier.grant(ask(1, 1, X), VOTERS, 10.0)
    left = read_snapshot(earlier.snapshot(10.0))
    following = VOTERS._replace(number=4)
    for netns, at, voters in (
        (6, 11.0, VOTERS),
        (0, 10.0 + SNAPSHOT_AGE_S_MAX, VOTERS),
        (0, 9.0, VOTERS),
    ):
        assert AddressLeases(netns, left, now=at).grant(ask(2, 1, Y), voters, at) == ()
    assert (
        AddressLeases(0, left, now=11.0).grant(ask(2, 1, Y, voters=(4, 7)), following, 11.0) == ()
    )


def test_a_truncated_snapshot_is_ignored():
    earlier = ready()
    earlier.grant(ask(1, 1, X), VOTERS, 10.0)
    packed = earlier.snapshot(10.0)
    assert read_snapshot(packed) is not None
    assert [read_snapshot(packed[:size]) for size in range(len(packed))] == [None] * len(packed)
    assert read_snapshot(b"\x95\x01\x02\x03\x04\x05") is None


def test_members_without_a_lease_are_forgotten_when_there_are_too_many() -> None:
    lender = ready()
    for netns in range(LEASED_MAX + 10):
        lender.grant(ask(netns, 1), VOTERS, 10.0 + netns)
    assert len(lender._latest_requests) <= LEASED_MAX + 1
