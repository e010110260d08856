"""What members make of each other's overrides of secrets, whatever order they hear them in."""

from dataclasses import replace

import pytest

from meshlb.core.affinity.cookies.cookie import cookie_key_of
from meshlb.core.configuration.keyring import REMOVALS_MAX, STAMP_MS_MAX, KeyBook, first_hash_key
from meshlb.model import ClusterSecret, HashKey, NodeName
from meshlb.wire.limits import KEY_OVERRIDES_MAX, KEYRING_SECRETS_MAX
from meshlb.wire.messages import KeyOverride
from meshlb.wire.seal import key_id_of

OLD, NEW, NEXT = (ClusterSecret(letter * 32) for letter in (b"o", b"n", b"x"))
A, B = NodeName("a"), NodeName("b")


def secrets(book: KeyBook) -> tuple[bytes, ...]:
    keyring = book.keyring()
    assert keyring is not None
    return keyring.secrets


def told(listener: KeyBook, *tellers: KeyBook) -> KeyBook:
    for teller in tellers:
        listener = listener.merge(teller.state())
    return listener


def test_configured_secrets_keep_their_order_by_default() -> None:
    assert secrets(KeyBook.of((OLD, NEW))) == (OLD, NEW)


def test_an_installed_secret_opens_and_does_not_seal() -> None:
    book = KeyBook.of((OLD,)).install(NEW, by=A, wall_ms=1)
    assert secrets(book) == (OLD, NEW)
    assert secrets(told(KeyBook.of((OLD,)), book)) == (OLD, NEW)


def test_the_secret_in_use_seals_wherever_it_is_held() -> None:
    book = KeyBook.of((OLD,)).install(NEW, by=A, wall_ms=1)
    book = book.use_key(key_id_of(NEW), by=A, wall_ms=2)
    assert secrets(book) == (NEW, OLD)
    assert secrets(told(KeyBook.of((OLD,)), book)) == (NEW, OLD)


def test_a_removed_secret_is_gone_though_the_configuration_still_has_it() -> None:
    book = KeyBook.of((OLD, NEW)).remove(key_id_of(OLD), by=A, wall_ms=1)
    assert secrets(book) == (NEW,)
    assert book.removed_but_configured() == (key_id_of(OLD),)
    assert KeyBook.of((OLD,)).merge(book.state()).keyring() is None


def test_a_configured_secret_is_not_part_of_the_gossiped_state() -> None:
    assert KeyBook.of((OLD, NEW)).state().installed == ()


def test_the_later_change_to_a_secret_wins_in_any_arrival_order() -> None:
    installed = KeyBook.of((OLD,)).install(NEW, by=A, wall_ms=1)
    removed = installed.remove(key_id_of(NEW), by=A, wall_ms=2)
    again = removed.install(NEW, by=B, wall_ms=3)
    for order in ((installed, removed), (removed, installed), (removed, installed, removed)):
        assert secrets(told(KeyBook.of((OLD,)), *order)) == (OLD,)
    for order in ((again, removed), (removed, again), (again, installed, removed)):
        assert secrets(told(KeyBook.of((OLD,)), *order)) == (OLD, NEW)


def test_a_key_change_is_stamped_after_all_known_ones_despite_the_clock() -> None:
    book = KeyBook.of((OLD,)).install(NEW, by=A, wall_ms=1_000)
    behind = told(KeyBook.of((OLD,)), book).remove(key_id_of(NEW), by=B, wall_ms=5)
    assert secrets(told(book, behind)) == (OLD,)


def test_the_largest_stamp_does_not_overflow() -> None:
    book = KeyBook.of((OLD,)).install(NEW, by=A, wall_ms=STAMP_MS_MAX)
    assert book.use_key(key_id_of(NEW), by=A, wall_ms=0).use is not None
    assert book.use_key(key_id_of(NEW), by=A, wall_ms=0).state().use.stamp_ms == STAMP_MS_MAX  # type: ignore[union-attr]  # asserted above


def test_a_keyring_and_its_memory_of_removals_are_bounded() -> None:
    book = KeyBook.of((OLD,))
    for number in range(KEY_OVERRIDES_MAX + 20):
        book = book.install(ClusterSecret(bytes([number]) * 32), by=A, wall_ms=number)
    assert len(secrets(book)) == KEYRING_SECRETS_MAX
    assert secrets(book)[0] == OLD
    for number in range(KEY_OVERRIDES_MAX + 20):
        book = book.remove(key_id_of(bytes([number]) * 32), by=A, wall_ms=number)
    assert len(book.state().removed) == KEY_OVERRIDES_MAX
    assert secrets(book) == (OLD,)


def test_the_removal_of_a_configured_secret_outlasts_any_number_of_others() -> None:
    book = KeyBook.of((OLD, NEW)).remove(key_id_of(OLD), by=A, wall_ms=1)
    later = tuple(KeyOverride(n.to_bytes(4), 2 + n, B) for n in range(3 * REMOVALS_MAX))
    book = book.merge(replace(book.state(), removed=later))
    assert (len(book.removed), secrets(book)) == (REMOVALS_MAX, (NEW,))


class TestTheHashKey:
    def test_is_the_same_on_all_nodes_of_one_configuration(self) -> None:
        assert KeyBook.of((OLD, NEW)).hash_key == KeyBook.of((OLD,)).hash_key
        assert KeyBook.of((OLD,)).hash_key != KeyBook.of((NEW,)).hash_key

    def test_of_a_cluster_that_has_served_outlives_that_of_a_newcomer(self) -> None:
        cluster = KeyBook.of((OLD, NEW)).mark_hash_key_used(wall_ms=2_000)
        newcomer = KeyBook.of((NEW,))
        assert told(newcomer, cluster).hash_key == first_hash_key(OLD)
        assert told(cluster, newcomer).hash_key == first_hash_key(OLD)

    def test_of_a_newcomer_with_a_clock_far_behind_changes_nothing(self) -> None:
        cluster = KeyBook.of((OLD,)).mark_hash_key_used(wall_ms=2_000)
        newcomer = told(KeyBook.of((NEW,)), cluster).mark_hash_key_used(wall_ms=1)
        assert newcomer.hash_key == first_hash_key(OLD)
        assert told(cluster, newcomer).hash_key_born_ms == 2_000

    def test_of_the_older_of_two_clusters_stays_when_they_meet(self) -> None:
        older = KeyBook.of((OLD,)).mark_hash_key_used(wall_ms=1_000)
        younger = KeyBook.of((NEW,)).mark_hash_key_used(wall_ms=2_000)
        assert told(older, younger).hash_key == told(younger, older).hash_key == older.hash_key

    def test_is_agreed_on_where_nobody_has_served_yet(self) -> None:
        one, other = KeyBook.of((OLD,)), KeyBook.of((NEW,))
        assert told(one, other).hash_key == told(other, one).hash_key

    def test_survives_the_rotation_of_every_secret(self) -> None:
        book = KeyBook.of((OLD,)).mark_hash_key_used(wall_ms=1)
        book = book.install(NEW, by=A, wall_ms=2).use_key(key_id_of(NEW), by=A, wall_ms=3)
        book = book.remove(key_id_of(OLD), by=A, wall_ms=4)
        restarted = KeyBook.of((NEXT,)).merge(book.state())
        assert restarted.hash_key == first_hash_key(OLD)
        assert secrets(restarted)[0] == NEW


@pytest.mark.parametrize("shown", [repr, str])
def test_no_secret_is_ever_shown(shown: type) -> None:
    book = KeyBook.of((OLD,)).install(NEW, by=A, wall_ms=1)
    for secret in (OLD, NEW, HashKey(book.hash_key)):
        text = repr(secret)[2:-1]
        assert text not in shown(book)
        assert text not in shown(book.state())


def test_a_book_keeps_no_more_installed_secrets_than_a_keyring_takes() -> None:
    book = KeyBook.of((OLD,))
    for number in range(KEYRING_SECRETS_MAX + 1):
        book = book.install(ClusterSecret(bytes([number]) * 32), by=A, wall_ms=number)
    assert len(book.installed) == KEYRING_SECRETS_MAX


# Restores

SAVED_AT_S, RESTORED_AT_S = 1_000, 90_000


def serving(*configured: ClusterSecret, since_s: int = 1) -> KeyBook:
    return KeyBook.of(configured).mark_hash_key_used(wall_ms=since_s * 1_000)


def restored(book: KeyBook, lost: KeyBook, now_s: int = RESTORED_AT_S) -> KeyBook:
    return book.with_restored_cookies(lost.all_cookie_keys(SAVED_AT_S), lost.hash_key, now_s=now_s)


def retired_at_s(book: KeyBook, secret: ClusterSecret) -> int:
    return next(key.until_s for key in book.cookie_keys if key.key == cookie_key_of(secret))


def test_the_secrets_in_use_at_a_backup_count_as_retired_at_the_first_restore() -> None:
    lost = serving(OLD, NEW)
    book = restored(serving(NEXT), lost)
    assert retired_at_s(book, OLD) == retired_at_s(book, NEW) == RESTORED_AT_S
    assert restored(book, lost, now_s=2 * RESTORED_AT_S) == book


def test_a_cluster_that_is_rebuilt_from_its_first_secret_counts_as_a_new_one() -> None:
    lost = serving(OLD).install(NEW, by=A, wall_ms=1)
    assert retired_at_s(restored(serving(OLD, since_s=80_000), lost), NEW) == RESTORED_AT_S


@pytest.mark.parametrize("at_s", [500, SAVED_AT_S, SAVED_AT_S + 5])
def test_a_secret_that_the_backup_knows_as_retired_keeps_its_date(at_s: int) -> None:
    lost = serving(OLD, NEW).retire([OLD], by=A, wall_ms=1, now_s=at_s)
    book = restored(serving(NEXT), lost)
    assert (retired_at_s(book, OLD), retired_at_s(book, NEW)) == (at_s, RESTORED_AT_S)


@pytest.mark.parametrize("at_s", [500, 2_000])
def test_a_secret_that_the_cluster_has_retired_keeps_its_date(at_s: int) -> None:
    book = serving(NEW, OLD).retire([OLD], by=A, wall_ms=1, now_s=at_s)
    assert retired_at_s(restored(book, serving(OLD)), OLD) == at_s


def test_a_secret_that_the_cluster_has_dropped_since_its_own_backup_stays_dead() -> None:
    before = serving(OLD, NEW)
    for book in (
        before.remove(key_id_of(OLD), by=A, wall_ms=1),
        replace(before, configured=(NEW,)),
    ):
        assert retired_at_s(restored(book, before), OLD) == SAVED_AT_S
