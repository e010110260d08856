"""A node of a later version, which has none in common with those that are there."""

import trio
from structlog.testing import capture_logs

from meshlb.cluster.transport.link_handshake import run_handshake
from meshlb.model import Address, BootId, NodeName
from meshlb.wire.handshake import Identity, Initiator, PeerRefusal
from meshlb.wire.refusal import Refusal
from meshlb.wire.seal import Keyring, cluster_label
from meshlb.wire.versions import NO_FEATURES, VERSION_MAX, Versions
from tests.runtime.cluster.kit import SECRET, cluster, until


async def test_without_a_common_version_a_node_is_refused_and_the_log_says_what_it_speaks() -> None:
    later = Versions(VERSION_MAX + 1, VERSION_MAX + 2, NO_FEATURES)
    me = Identity(NodeName("later"), BootId(77), Address("127.0.0.1", 9))
    async with cluster("a") as ((a,), _):
        stream = await trio.open_tcp_stream(a.address.host, a.address.port)
        initiator = Initiator(
            me,
            keyring=Keyring((SECRET,)),
            label=cluster_label("shop"),
            ephemeral=b"e" * 32,
            versions=later,
        )
        with capture_logs() as lines:
            async with stream:
                greeting = await run_handshake(stream, initiator, lambda peer: None)
            assert greeting == PeerRefusal(Refusal.OTHER_VERSION)
            await until(lambda: len(lines) > 0)
        (line,) = lines
        assert (line["reason"], line["claimed_name"]) == ("other-version", "later")
        assert line["detail"] == "it speaks versions 3 to 4, not versions 2 to 2"
        assert a.sees_alive("a")
