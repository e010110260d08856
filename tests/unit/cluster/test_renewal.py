"""Which links are replaced when, and which are cut; links and dials are recorded, not made."""

from dataclasses import dataclass, field

from meshlb.cluster.secrets import ClusterKeys
from meshlb.cluster.transport.links import REKEY_INTERVAL_S, LinkRekeying
from meshlb.core.clock.ticks import TICK_S
from meshlb.model import ClusterSecret, KeyId, NodeName
from meshlb.store.files import keyring_file
from meshlb.wire.seal import cluster_label, key_id_of
from tests.fakes.collaborators import bare_keys

OLD, NEW = ClusterSecret(b"o" * 32), ClusterSecret(b"n" * 32)
OLD_ID, NEW_ID = key_id_of(OLD), key_id_of(NEW)
B = NodeName("b")


@dataclass(eq=False)
class OpenLink:
    name: NodeName
    key_id: KeyId = OLD_ID
    close_reason: str = ""

    def close(self, reason: str) -> None:
        self.close_reason = reason


@dataclass
class OpenLinks:
    """What `LinkRekeying` asks of `meshlb.cluster.transport.links.Links`."""

    open: list[OpenLink]
    renewed: list[str] = field(default_factory=list)

    def all(self) -> list[OpenLink]:
        return [link for link in self.open if not link.close_reason]

    def renew(self, link: OpenLink) -> None:
        self.renewed.append(link.name)


def rig(*names: str) -> tuple[LinkRekeying, ClusterKeys, OpenLinks]:
    """A member that seals with the new secret, as its peers say they do."""
    me = NodeName("b")
    keys = bare_keys(
        me,
        (OLD, NEW),
        file=keyring_file(None, cluster_label("shop")),
        wall_ms=lambda: 1,
    )
    keys.use(NEW_ID, live=[me], force=False)
    for name in names:
        keys.receive(NodeName(name), keys.state)
    links = OpenLinks([OpenLink(NodeName(name)) for name in names])
    return LinkRekeying(me, keys), keys, links


def step(renewal: LinkRekeying, links: OpenLinks, now: float) -> None:
    renewal.step(links, now)  # type: ignore[arg-type]  # it asks for no more than this


def test_links_under_an_older_secret_are_replaced_one_by_one_by_the_lower_name() -> None:
    renewal, _, links = rig("a", "c", "d")
    for now in (0.0, REKEY_INTERVAL_S / 2, REKEY_INTERVAL_S, 2 * REKEY_INTERVAL_S):
        step(renewal, links, now)
    assert len(links.renewed) == 3
    assert set(links.renewed) == {"c", "d"}
    assert not any(link.close_reason for link in links.open)


def test_a_link_under_the_secret_in_use_is_left_alone() -> None:
    renewal, _, links = rig("c")
    links.open[0].key_id = NEW_ID
    step(renewal, links, 0.0)
    assert links.renewed == []


def test_a_peer_that_seals_with_another_secret_is_waited_for() -> None:
    renewal, keys, links = rig("c")
    behind = bare_keys(
        NodeName("c"), (OLD, NEW), file=keyring_file(None, cluster_label("shop")), wall_ms=lambda: 1
    )
    keys.receive(NodeName("c"), behind.state)
    step(renewal, links, 0.0)
    assert links.renewed == []


def test_links_under_a_removed_secret_are_replaced_at_once_and_cut_in_the_end() -> None:
    renewal, keys, links = rig("a", "c", "d")
    keys.remove(OLD_ID, members=[B], force=False)
    step(renewal, links, 1.0)
    assert sorted(links.renewed) == ["c", "d"]
    links.open[1].key_id = NEW_ID
    step(renewal, links, 1.0 + 5.0 - 2 * TICK_S)  # Each of the steps may come a tick late.
    assert {link.name: link.close_reason for link in links.open} == {
        "a": "key-removed",
        "c": "",
        "d": "key-removed",
    }
