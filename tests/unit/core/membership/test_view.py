from meshlb.core.membership.events import ViewChanged
from meshlb.core.membership.members import MEMBERS_LIVE_MAX, MEMBERS_MAX, ReportOutcome, View
from meshlb.model import BootId, NodeName
from tests.fakes.swim import ALIVE, DEAD, LEFT, SUSPECT, member, told


def view_of(*updates):
    view = View(member("a", synced=True))
    for update in updates:
        view.apply(update, 0.0)
    return view


def owners_in(view):
    return ViewChanged.from_members(view.all(), quorate=True)


def crowd(count, state=ALIVE):
    return [told("x", state, name=NodeName(f"x{i:03}")) for i in range(count)]


def test_owners_are_the_live_and_synced_members_in_order():
    view = view_of(
        told("d", SUSPECT, synced=True),
        told("c", ALIVE, synced=False),
        told("b", ALIVE, synced=True),
        told("e", DEAD, synced=True),
    )
    assert owners_in(view).owners == ("a", "b", "d")


def test_suspicion_does_not_change_the_view_id_but_death_does():
    view = view_of(told("b", synced=True))
    alive = owners_in(view).view_id
    view.apply(told("b", SUSPECT, synced=True), 1.0)
    assert owners_in(view).view_id == alive
    view.apply(told("b", DEAD, synced=True), 2.0)
    assert owners_in(view).view_id != alive


def test_a_restart_changes_the_view_id():
    before = owners_in(view_of(told("b", synced=True)))
    after = owners_in(view_of(told("b", synced=True, boot_id=BootId(99))))
    assert before.owners == after.owners
    assert before.view_id != after.view_id


def test_the_view_id_does_not_depend_on_the_order_of_joining():
    b, c = told("b", synced=True), told("c", synced=True)
    assert owners_in(view_of(b, c)) == owners_in(view_of(c, b))


def test_a_full_view_of_live_members_takes_no_newcomer():
    view = view_of(*crowd(MEMBERS_MAX - 1))
    assert not view.has_capacity()
    change = view.apply(told("b"), 1.0)
    assert (change.outcome, change.after) == (ReportOutcome.JOINED, None)
    assert len(view.all()) == MEMBERS_MAX


def test_nobody_new_is_let_in_beyond_so_many_live_members():
    view = view_of(*crowd(MEMBERS_LIVE_MAX - 2))
    assert view.has_capacity()
    view.apply(told("b", SUSPECT), 1.0)
    assert not view.has_capacity()
    view.apply(told("b", DEAD), 2.0)
    assert view.has_capacity()


def test_a_member_admitted_elsewhere_is_accepted_even_in_a_full_view():
    view = view_of(*crowd(MEMBERS_LIVE_MAX - 1))
    assert not view.has_capacity()
    assert view.apply(told("b"), 1.0).after == member("b", since=1.0)


def test_in_a_full_view_a_newcomer_takes_the_place_of_the_one_longest_gone():
    view = view_of(*crowd(MEMBERS_MAX - 3))
    view.apply(told("c", LEFT), 5.0)
    view.apply(told("d", LEFT), 4.0)
    assert view.apply(told("b"), 6.0).after == member("b", since=6.0)
    assert view.get(NodeName("c"))
    assert view.get(NodeName("d")) is None
    assert len(view.all()) == MEMBERS_MAX


def test_members_that_left_are_forgotten_in_time_and_dead_ones_are_not():
    view = view_of(told("b", LEFT), told("c", DEAD))
    view.forget_left(since_before=0.0)
    assert view.get(NodeName("b"))
    view.forget_left(since_before=0.1)
    assert view.get(NodeName("b")) is None
    assert view.get(NodeName("c"))


def test_the_next_process_of_a_node_knows_a_live_member_for_as_long_as_the_one_before_it():
    view = View(member("a", synced=True), {NodeName("b"): 3.0, NodeName("c"): 4.0})
    assert view.apply(told("b"), 9.0).after == member("b", since=3.0)
    assert view.apply(told("c", DEAD), 9.0).after == member("c", DEAD, since=9.0)
    view.apply(told("b", DEAD), 10.0)
    assert view.apply(told("b", ALIVE, 2), 11.0).after.since == 11.0
