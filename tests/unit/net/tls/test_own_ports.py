"""The certificate that a node signs for itself."""

import socket
from pathlib import Path

from meshlb.config import load
from meshlb.config.certificates.loading import served_names
from meshlb.net.tls.own_ports import port_tls
from meshlb.net.tls.to_clients import ListenerContext
from tests.unit.cli.setup.first_steps import NODE, made_files

OWN = """\
node.name = "LB-1"
admin.tls = { issuer_file = "issuer.pem", names = ["lb.example", "192.0.2.7"] }
[cluster]
name = "shop"
bind = "0.0.0.0:7946"
advertise = "10.0.0.1:7946"
secrets = ["q0ZxV3p0c2VjcmV0LW9mLXRoaXMtdGVzdC0xMjM0NTY="]
"""


def test_it_has_the_names_and_addresses_of_the_configuration(tmp_path: Path) -> None:
    made_files(tmp_path)
    (tmp_path / "node.toml").write_text(NODE + OWN)
    settings = load(tmp_path / "node.toml")
    assert settings.admin.tls is not None
    server = port_tls(settings, settings.admin.tls, name="admin", bind=settings.admin.bind)
    ours, theirs = socket.socketpair()
    with theirs, server.wrap(ours) as channel:
        context = channel.tls.context
    assert isinstance(context, ListenerContext)
    expected = {"lb.example", "192.0.2.7", "lb-1", "10.0.0.1", "localhost", "127.0.0.1", "::1"}
    assert set(served_names(context.chain[0])) ^ expected <= {socket.gethostname().lower()}
