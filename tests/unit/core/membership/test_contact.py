import itertools
import math
from random import Random

from meshlb.core.membership.gossip import DIAL_DELAY_S, EXPEDITED_WAIT_FACTOR, DialSchedule
from meshlb.core.membership.members import View
from meshlb.core.membership.timings import LAN
from meshlb.model import NodeName
from tests.fakes.swim import LEFT, address_of, member, told

B, C = address_of("b"), address_of("c")


def contacts(*seeds):
    return DialSchedule(seeds, LAN, Random(1))


def view_of(*updates):
    view = View(member("a"))
    for update in updates:
        view.apply(update, 0.0)
    return view


def attempts(machine, until):
    """When each address is dialled up to that time."""
    found = []
    while (now := machine.next_deadline()) <= until:
        found += [(now, address) for address in machine.pop_due(now)]
    return found


def test_of_two_live_members_the_one_with_the_lower_name_dials_first():
    for me, other, waits_s in (("a", "b", 0.0), ("b", "a", DIAL_DELAY_S)):
        view, machine = View(member(me)), contacts()
        view.apply(told(other), 0.0)
        machine.update(view, [], 5.0)
        assert machine.next_deadline() == 5.0 + waits_s


def test_attempts_never_end_and_slow_down_to_the_longest_wait():
    machine = contacts(B)
    machine.update(view_of(), [], 0.0)
    times = [when for when, _ in attempts(machine, 600.0)]
    waits = [later - earlier for earlier, later in itertools.pairwise(times)]
    assert waits[0] <= LAN.contact_first_s
    assert max(waits) <= LAN.contact_max_s
    assert all(wait >= LAN.contact_max_s / 2 for wait in waits[8:])
    assert times[-1] > 590


def test_a_seed_that_a_stream_reaches_is_left_alone_until_the_stream_closes():
    machine, view = contacts(B), view_of(told("b"))
    machine.update(view, [NodeName("b")], 0.0)
    assert machine.next_deadline() == math.inf
    machine.update(view, [], 7.0)
    assert machine.pop_due(7.0) == [B]


def test_following_again_does_not_reset_the_backoff():
    machine, view = contacts(B), view_of()
    machine.update(view, [], 0.0)
    machine.pop_due(0.0)
    due_at = machine.next_deadline()
    machine.update(view, [], 0.1)
    assert machine.next_deadline() == due_at


def test_a_member_that_left_is_still_dialled():
    machine = contacts(address_of("a"))
    machine.update(view_of(told("c", LEFT)), [], 0.0)
    assert machine.pop_due(0.0) == [address_of("c")]


def test_a_hurried_address_is_redialled_without_backoff():
    """An earlier life of it is taken for dead within seconds."""
    machine = contacts(B)
    machine.update(view_of(), [], 0.0)
    times = []
    while (now := machine.next_deadline()) < 60.0:
        machine.pop_due(now)
        machine.expedite(B)
        times.append(now)
    waits = [later - earlier for earlier, later in itertools.pairwise(times)]
    assert max(waits) <= EXPEDITED_WAIT_FACTOR * LAN.contact_first_s
    machine.expedite(C)  # which is not dialled
