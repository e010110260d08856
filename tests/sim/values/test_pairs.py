"""In the default mode one of two voters goes on alone, and no minority serves its clients."""

from collections.abc import Callable
from dataclasses import replace

import pytest

from meshlb.core.consensus.acceptor import Acceptor
from meshlb.core.consensus.pair import Pair
from meshlb.core.consensus.value import OWN_KEYS, Value
from meshlb.errors import NoMajorityError
from meshlb.wire.values import NO_PAIR_REPORT, Records, VotersState
from tests.sim.mutation import Mutations, Patch
from tests.sim.values.plan import draw_default_plan
from tests.sim.values.scene import Cluster, fill
from tests.sim.values.trial import run_plan

FIRST, SECOND = 0, 1
EITHER = pytest.mark.parametrize(("gone", "other"), [(FIRST, SECOND), (SECOND, FIRST)])


def pair(**options) -> Cluster:
    cluster = Cluster(2, "safe", **options)
    assert cluster.put(FIRST, b"key", b"old") is True
    cluster.run(0.5)
    return cluster


def refuses(cluster: Cluster, index: int) -> bool:
    answers = cluster.get(index, b"key"), cluster.put(index, b"refused", b"1")
    return all(isinstance(answer, NoMajorityError) for answer in answers)


def stop(cluster: Cluster, *indexes: int) -> None:
    for index in indexes:
        cluster.world.stop(cluster.hosts[index])
    cluster.world.pass_time(2.0, lambda: not any(cluster.hosts[it].is_up for it in indexes))


def casting_voters(cluster: Cluster) -> set[str]:
    return {host.machine.casting_voter for host in cluster.hosts if host.machine}


@pytest.mark.parametrize("first", range(0, 60, 20))
def test_histories_of_two_and_three_members_are_linearizable(first):
    for seed in range(first, first + 20):
        result = run_plan(draw_default_plan(seed))
        assert not result.violation, f"replay with {result.plan.replay}: {result.violation}"


def test_a_minority_of_three_refuses_clients_but_keeps_the_clusters_own_keys():
    cluster = Cluster(3, "safe")
    cluster.put(0, b"key", b"old")
    cluster.cut([2], 4.0)
    assert refuses(cluster, 2)
    assert cluster.put(2, OWN_KEYS + b"certificate", b"renewed") is True
    cluster.heal()
    assert cluster.get(0, OWN_KEYS + b"certificate") == b"renewed"
    assert cluster.get(0, b"refused") is None


def test_only_the_first_voter_goes_on_when_the_link_is_cut():
    cluster = pair()
    cluster.cut([FIRST], 4.0)
    assert cluster.put(FIRST, b"key", b"new") is True
    assert refuses(cluster, SECOND)
    cluster.heal()
    assert cluster.get(SECOND, b"key") == b"new"
    assert cluster.voters(FIRST) == cluster.voters(SECOND) == ["n0", "n1"]


@EITHER
def test_the_other_voter_goes_on_at_once_after_an_orderly_stop(gone, other):
    cluster = pair()
    stop(cluster, gone)
    began_at = cluster.world.now
    assert cluster.put(other, b"key", b"new") is True
    assert cluster.world.now - began_at < 0.1  # In virtual time: no time-out has passed.
    cluster.boot(gone)
    cluster.run(2.0)
    assert cluster.get(gone, b"key") == b"new"
    assert casting_voters(cluster) == {"n0"}


@EITHER
def test_only_the_voter_that_stopped_last_starts_alone(gone, other):
    cluster = pair()
    stop(cluster, gone)
    assert cluster.put(other, b"key", b"new") is True
    stop(cluster, other)
    cluster.boot(gone)
    cluster.run(3.0)
    assert refuses(cluster, gone)
    cluster.kill(gone)
    cluster.boot(other)
    cluster.run(1.5)
    assert cluster.get(other, b"key") == b"new"


def test_the_first_voter_starts_alone_after_both_have_stopped_at_once():
    cluster = pair()
    cluster.world.stop(cluster.hosts[FIRST])
    cluster.run(0.02)
    stop(cluster, SECOND)
    cluster.run(0.5)
    served = []
    for index in (FIRST, SECOND):
        cluster.boot(index)
        cluster.run(1.5)
        served.append(cluster.get(index, b"key") == b"old")
        cluster.kill(index)
    assert served == [True, False]


def test_the_second_voter_waits_for_the_first_or_for_an_operator():
    cluster = pair()
    cluster.kill(FIRST)
    cluster.run(5.0)
    assert refuses(cluster, SECOND)
    cluster.give_up(SECOND, "n0")
    cluster.run(1.0)
    assert cluster.get(SECOND, b"key") == b"old"


@EITHER
def test_a_voter_with_a_full_disk_leaves_the_vote_to_the_other_and_still_serves(gone, other):
    cluster = pair()
    fill(cluster, gone, writer=other)
    assert cluster.put(other, b"key", b"new") is True
    assert cluster.put(gone, b"key", b"newer") is True
    cluster.hosts[gone].disk.is_full = False
    cluster.run(2.0)
    assert cluster.hosts[gone].disk.records[b"key"].value.data == b"newer"
    assert casting_voters(cluster) == {"n0"}


@EITHER
def test_both_voters_still_read_once_the_second_disk_is_full_too(gone, other):
    cluster = pair()
    fill(cluster, gone, writer=other)
    assert cluster.put(other, b"key", b"new") is True
    fill(cluster, other, writer=other)
    assert cluster.get(gone, b"key") == cluster.get(other, b"key") == b"new"


def test_a_voter_that_could_not_record_the_loss_of_its_vote_does_not_start_alone():
    cluster = pair()
    fill(cluster, FIRST, writer=SECOND)
    assert cluster.put(SECOND, b"key", b"new") is True
    cluster.kill(FIRST, SECOND)
    cluster.hosts[FIRST].disk.is_full = False
    cluster.boot(FIRST)
    cluster.run(3.0)
    assert refuses(cluster, FIRST)


def test_a_voter_that_is_ahead_on_a_full_disk_keeps_the_vote():
    cluster = pair()
    stop(cluster, SECOND)
    cluster.run(0.5)
    cluster.hosts[FIRST].disk.is_full = True
    cluster.boot(SECOND)
    cluster.run(2.0)
    is_confirmed = cluster.put(SECOND, b"key", b"new") is True
    cluster.kill(FIRST, SECOND)
    cluster.hosts[FIRST].disk.is_full = False
    cluster.boot(FIRST)
    cluster.run(2.0)
    assert cluster.get(FIRST, b"key") == (b"new" if is_confirmed else b"old")


def test_a_voter_that_has_not_caught_up_does_not_get_the_vote():
    cluster = pair()
    cluster.kill(SECOND)
    cluster.run(1.5)
    assert cluster.put(FIRST, b"key", b"new") is True
    cluster.world.loses = lambda source, target, message: isinstance(message, Records)
    cluster.boot(SECOND)
    cluster.run(0.5)
    stop(cluster, FIRST)
    cluster.run(1.5)
    assert refuses(cluster, SECOND)


def test_a_lease_from_before_the_partner_went_alone_serves_no_old_value():
    cluster = pair()
    cluster.put(SECOND, b"key", b"leased")
    for _ in range(3):
        cluster.get(SECOND, b"key")
        cluster.run(0.05)
    assert cluster.has_lease(SECOND, b"key")
    cluster.world.left["n0"] = {cluster.hosts[SECOND].name}  # The stream stays open.
    cluster.world.update_members()
    cluster.world.loses = lambda source, target, message: isinstance(message, Records)
    cluster.run(0.02)
    cluster.token += 1
    cluster.hosts[FIRST].ask(token := cluster.token, b"key", lambda old: (None, True))
    while token not in cluster.answers:
        cluster.has_lease(SECOND, b"key")
        cluster.run(0.02)
    cluster.world.left.clear()
    cluster.world.update_members()
    cluster.put(SECOND, b"other", b"renews the lease")
    for _ in range(5):
        cluster.get(SECOND, b"other")
        cluster.run(0.05)
    assert cluster.get(SECOND, b"key") is None


def test_a_third_member_gets_no_vote_before_both_have_what_one_confirmed_alone():
    cluster = pair(later=1)
    cluster.kill(SECOND)
    cluster.run(1.5)
    assert cluster.put(FIRST, b"key", b"new") is True
    cluster.world.loses = lambda source, _, message: source == "n0" and type(message) is Records
    cluster.boot(SECOND, 2)
    cluster.run(3.0)
    assert cluster.voters(SECOND) == ["n0", "n1"]
    cluster.world.loses = lambda source, target, message: False
    cluster.run(12.0)
    cluster.kill(FIRST)
    assert cluster.voters(SECOND) == ["n0", "n1", "n2"]
    assert cluster.get(2, b"key") == b"new"


def test_a_returning_voter_gets_only_the_values_that_it_has_missed():
    cluster = pair()
    for number in range(50):
        cluster.put(FIRST, b"kept:%d" % number, b"1")
    stop(cluster, FIRST)
    cluster.put(SECOND, b"key", b"new")
    sent = set()
    cluster.world.loses = lambda source, target, message: sent.update(
        record.key for record in getattr(message, "records", ())
    )
    cluster.boot(FIRST)
    cluster.run(3.0)
    assert sent == {b"key"}


@pytest.mark.parametrize("end", [stop, Cluster.kill])
def test_a_node_with_many_keys_may_stop_right_after_the_first_voter_has_returned(end):
    cluster = pair()
    for number in range(6_000):
        cluster.token += 1
        cluster.hosts[FIRST].ask(cluster.token, b"%d" % number, lambda old: (Value(b"1"), True))
        cluster.run(0.05 * (number % 500 == 0))
    cluster.run(1.0)
    for leaving, other in ((FIRST, SECOND), (SECOND, FIRST)):
        end(cluster, FIRST)
        cluster.run(1.0)
        cluster.boot(FIRST)
        # A crashed voter has only just connected, and one that has stopped is ready.
        first = cluster.hosts[FIRST].machine
        cluster.run(0.01)
        if end is stop:
            cluster.world.pass_time(5.0, lambda first=first: first.casting_voter == "n0")
        elif leaving == FIRST:
            continue
        stop(cluster, leaving)
        assert cluster.put(other, b"key", b"new") is True
        cluster.boot(leaving)
        cluster.run(2.0)


def test_a_voter_that_stays_alone_does_not_fill_its_disk_with_deletions():
    cluster = pair()
    cluster.hosts[FIRST].machine.set_tombstone_quota(0)
    cluster.kill(SECOND)
    cluster.run(1.5)
    for number in range(50):
        cluster.put(FIRST, b"session:%d" % number, b"1")
        cluster.put(FIRST, b"session:%d" % number, None)
    cluster.put(FIRST, b"key", None)
    cluster.run(5.0)
    assert len(cluster.hosts[FIRST].disk.records) <= 3
    cluster.boot(SECOND)
    cluster.run(2.0)
    assert cluster.get(SECOND, b"key") is None


@pytest.mark.parametrize("mode", ["safe", "available", "strict"])
@pytest.mark.parametrize(("count", "forgotten"), [(2, [0]), (2, [1]), (3, [2]), (3, [1, 2])])
def test_a_forgotten_voter_sets_its_values_aside_and_brings_nothing_back(mode, count, forgotten):
    cluster = Cluster(count, mode)
    cluster.put(0, b"key", b"logged in")
    (remaining, *_) = set(range(count)) - set(forgotten)
    cluster.cut(forgotten, 2.5)
    cluster.put(forgotten[0], b"behind the cut", b"1")
    cluster.kill(*forgotten)
    cluster.run(1.0)
    for index in forgotten:
        cluster.give_up(remaining, cluster.hosts[index].name)
    cluster.run(2.0)
    assert cluster.put(remaining, b"key", None) is True
    cluster.run(5.0)
    assert b"key" not in cluster.hosts[remaining].disk.records

    for index in forgotten:
        cluster.boot(index)
        cluster.run(5.0)
        assert cluster.hosts[index].disk.aside[b"key"].value.data == b"logged in"
    assert len(cluster.voters(remaining)) == count
    for index in range(count):
        assert cluster.get(index, b"key") is cluster.get(index, b"behind the cut") is None


def test_a_forgotten_voter_brings_nothing_back_under_another_name():
    cluster = pair()
    cluster.kill(SECOND)
    cluster.run(1.0)
    cluster.give_up(FIRST, "n1")
    cluster.run(1.0)
    cluster.put(FIRST, b"key", None)
    cluster.run(5.0)
    cluster.rename(SECOND, "z")
    cluster.boot(SECOND)
    cluster.run(5.0)
    assert cluster.voters(FIRST) == ["n0", "z"]
    assert cluster.get(FIRST, b"key") is None


def run_0_10_0(cluster: Cluster, index: int, patch: pytest.MonkeyPatch) -> None:
    """Restart a member as one that neither sends nor reads what VotersState has got since."""
    name, send = cluster.hosts[index].name, cluster.world.send

    def send_without_additions(source, target, message) -> None:
        if isinstance(message, VotersState) and name in (source.name, target.name):
            message = replace(message, pair=NO_PAIR_REPORT, forgotten=(), has_client_keys=False)
        send(source, target, message)

    patch.setattr(cluster.world, "send", send_without_additions)
    cluster.kill(index)
    cluster.world.mode = "available"
    cluster.boot(index)
    cluster.world.mode = "safe"
    cluster.run(3.0)


@EITHER
def test_next_to_a_voter_without_the_rule_a_member_goes_on_as_a_minority(gone, other):
    cluster = pair()
    with pytest.MonkeyPatch.context() as patch:
        run_0_10_0(cluster, gone, patch)
        stop(cluster, gone)
        assert cluster.put(other, b"key", b"new") is True
    refusals = []
    cluster.hosts[other].values.rounds.on_turning_away.subscribe(refusals.append)
    cluster.boot(gone)
    cluster.run(3.0)
    assert refusals == []
    assert cluster.get(gone, b"key") == b"new"
    cluster.cut([FIRST], 4.0)
    assert cluster.get(FIRST, b"key") == b"new"
    assert refuses(cluster, SECOND)


def test_the_second_voter_leaves_the_values_to_a_silent_first_one_without_the_rule(monkeypatch):
    cluster = pair()
    run_0_10_0(cluster, FIRST, monkeypatch)
    monkeypatch.setattr(cluster.world, "_break_if_cut", lambda pair: None)  # Streams hang.
    cluster.cut([FIRST], 4.0)
    assert cluster.put(FIRST, b"key", b"new") is True
    assert refuses(cluster, SECOND)
    cluster.heal()
    assert cluster.get(SECOND, b"key") == b"new"


def test_a_member_that_is_forgotten_after_its_replacement_brings_nothing_back():
    cluster = Cluster(3, "safe", later=1)
    cluster.put(0, b"key", b"logged in")
    cluster.run(1.0)
    cluster.kill(2)
    cluster.boot(3)
    cluster.run(5.0)
    assert cluster.voters(0) == ["n0", "n1", "n3"]
    cluster.give_up(1, "n2")
    cluster.put(0, b"key", None)
    cluster.run(5.0)
    cluster.kill(1, 3)
    cluster.run(1.0)
    for name in ("n1", "n3"):
        cluster.give_up(0, name)
    cluster.run(2.0)
    cluster.boot(2)
    cluster.run(5.0)
    assert cluster.voters(0) == ["n0", "n2"]
    assert cluster.get(0, b"key") is None


def test_a_forgotten_voter_of_0_10_0_cannot_write_until_it_is_upgraded():
    cluster = pair()
    cluster.kill(SECOND)
    cluster.run(1.0)
    cluster.give_up(FIRST, "n1")
    cluster.run(1.0)
    cluster.put(FIRST, b"key", None)
    cluster.run(5.0)
    with pytest.MonkeyPatch.context() as patch:
        run_0_10_0(cluster, SECOND, patch)
        cluster.run(10.0)
        assert cluster.get(FIRST, b"key") is None
        cluster.kill(SECOND)
    cluster.boot(SECOND)
    cluster.run(5.0)
    assert cluster.voters(FIRST) == ["n0", "n1"]
    assert cluster.get(SECOND, b"key") is None


def test_every_member_remembers_that_a_client_has_stored_a_key():
    cluster = Cluster(2, "safe", later=1)
    cluster.put(0, OWN_KEYS + b"certificate", b"1")
    cluster.get(0, b"key")
    assert not any(host.machine.has_client_keys for host in cluster.hosts[:2])
    cluster.put(0, b"key", b"1")
    cluster.put(0, b"key", None)
    cluster.run(5.0)
    cluster.boot(2)
    cluster.run(3.0)
    cluster.kill(0, 1, 2)
    cluster.boot(2)
    assert cluster.hosts[2].machine.has_client_keys


MUTATIONS = mutation = Mutations()


def _changed_at_start(put: Patch, **attributes) -> None:
    init = Pair.__init__

    def changed(self, *arguments) -> None:
        init(self, *arguments)
        vars(self).update(attributes)

    put(Pair, "__init__", changed)


@mutation
def trusts_its_disk(put: Patch) -> None:
    """A voter decides alone after a start, without asking whether it has passed the vote on."""
    _changed_at_start(put, _trusts_disk=True)


@mutation
def either_voter_goes_alone(put: Patch) -> None:
    """No casting vote is needed."""
    put(Pair, "_may_go_alone", lambda self: not self._member.abstains)


@mutation
def reports_a_comparison_that_it_has_not_made(put: Patch) -> None:
    """A voter gets the vote without the values that its partner has confirmed alone."""
    update = Pair.update

    def hasty(self, now, **options) -> None:
        self._copied_spell = self._partner_spell
        self._trusts_disk = True
        update(self, now, **options)

    put(Pair, "update", hasty)


@mutation
def changes_the_list_while_ahead(put: Patch) -> None:
    """A newcomer and the voter that is behind become a majority."""
    put(Acceptor, "votes_on", lambda self, key: self.is_voter or key[0] == 1)
    put(Pair, "_set_ahead", lambda self, is_ahead: setattr(self, "_is_ahead_on_disk", is_ahead))


CAUGHT_BY: dict[str, Callable[[], None]] = {
    "trusts-its-disk": test_a_voter_that_could_not_record_the_loss_of_its_vote_does_not_start_alone,
    "either-voter-goes-alone": test_only_the_first_voter_goes_on_when_the_link_is_cut,
    "reports-a-comparison-that-it-has-not-made": (
        test_a_voter_that_has_not_caught_up_does_not_get_the_vote
    ),
    "changes-the-list-while-ahead": (
        test_a_third_member_gets_no_vote_before_both_have_what_one_confirmed_alone
    ),
}


@pytest.mark.parametrize("name", MUTATIONS)
def test_a_broken_rule_for_pairs_is_noticed(name):
    with MUTATIONS[name].applied(), pytest.raises(AssertionError):
        CAUGHT_BY[name]()
