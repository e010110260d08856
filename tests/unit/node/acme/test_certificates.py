from pathlib import Path

import trio

from meshlb.config import Settings, parse
from meshlb.core.configuration.acme_schedule import IssuedCertificates
from meshlb.node.acme.certificates import NodeCertificates
from meshlb.wire.seal import Keyring

PLAIN = """
[node]
data_dir = "/nowhere"

[[listener]]
name = "web"
bind = "127.0.0.1:443"
routes = [{ refuse = 403 }]
"""


class NoMesh:
    """That of a node which stands alone."""

    def __init__(self) -> None:
        self.topics: list[str] = []
        self.broadcasts = self

    def handle(self, topic: str, handler: object) -> None:
        self.topics.append(topic.name)


def settings(more: str = "") -> Settings:
    return parse(PLAIN + more, directory=Path("/"))


async def test_a_reload_may_bring_the_first_certificate(tmp_path: Path) -> None:
    mesh, shown = NoMesh(), list[IssuedCertificates]()
    certificates = NodeCertificates(
        tmp_path,
        mesh,  # type: ignore[arg-type]  # a part of it
        None,
        keyring=lambda: Keyring((bytes(32),)),
        give_to_listeners=shown.append,
    )
    certificates.use_settings(settings())
    certificates.on_secrets_changed()
    assert (certificates.issuances(), certificates.issuer, mesh.topics) == ((), None, [])
    certificates.use_settings(settings('tls = { acme = { names = ["Shop.test"] } }'))
    ((names, known),) = certificates.issuances()
    assert (names, known.chain, mesh.topics) == (("shop.test",), b"", ["certificates"])
    certificates.on_secrets_changed()
    with trio.move_on_after(0):
        await certificates.run(trio.Event())
    certificates.use_settings(settings())
    assert certificates.issuances() == []
