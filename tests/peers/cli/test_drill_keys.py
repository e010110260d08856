"""A drill finds the key of every kind of sticky rule."""

import json
from pathlib import Path
from typing import Any

from meshlb.core.affinity.keys.key_kinds import KINDS, KeyCarrier
from tests.fakes.certificates import Authority
from tests.fakes.soap import GROUP_ID, element, envelope
from tests.peers.cli.drill_keys import KEYS
from tests.peers.conftest import StartBackends, StartNode
from tests.peers.harness.backends import Backend, python_backend, start
from tests.peers.harness.child import PYTHON, Child
from tests.peers.harness.mesh import Node
from tests.peers.harness.ports import free_port


def listener_and_pool(name: str, rule: str, backends: list[Backend], more: str = "") -> str:
    listed = ", ".join(
        f'{{ name = "{it.name}", address = "127.0.0.1:{it.port}" }}' for it in backends
    )
    return (
        f'[[listener]]\nname = "{name}"\nbind = "127.0.0.1:{free_port()}"\npool = "{name}"\n'
        f"{more}\n"
        f'[pool.{name}]\nbalance = "round-robin"\nsticky = [{{ {rule} }}]\nbackend = [{listed}]\n'
    )


def drill(folder: Path, node: Node, text: str, **environment: str) -> list[dict[str, Any]]:
    (folder / "drill.toml").write_text(f"sessions = 2\nrate = 4\nmax_gap = 600\n{text}")
    argv = [PYTHON, "-m", "meshlb", "drill", "file", str(folder / "drill.toml"), "--json"]
    argv.append(f"--admin=127.0.0.1:{node.admin_port}")
    command = Child("drill", argv, folder / "drill.log", environment)
    command.start()
    assert command.wait() in (0, 1), command.output()
    return list(json.loads(command.output())["drills"])


def failures(report: dict[str, Any]) -> list[str]:
    return [check["found"] for check in report["checks"] if not check["passed"]]


def test_every_kind_of_sticky_rule_can_be_drilled(
    start_node: StartNode, start_backends: StartBackends, tmp_path: Path
) -> None:
    backends, authority = start_backends("plain", 2), Authority(tmp_path)
    site, agent = authority.sign("shop.example"), authority.sign("agent")
    (tmp_path / "call.xml").write_text(envelope(element(GROUP_ID, "urn:{session}")))
    tables, text = "", "seconds = 1\ntimeout = 60\n"
    echoes = [python_backend("named_echo", name, tmp_path) for name in ("e1", "e2")]
    start(echoes)
    for number, (by, options, traffic) in enumerate(KEYS):
        name, tls = f"{by}-{number}", ""
        text += f'[[traffic]]\nname = "{name}"\nlistener = "{name}"\npool = "{name}"\n{traffic}\n'
        if KINDS[by].carrier is KeyCarrier.FIRST_BYTES:
            text += "backend_pattern = '^(e.)\\n'\n"
            tables += listener_and_pool(name, f'by = "{by}"', echoes, 'protocol = "tcp"')
            continue
        text += 'backend_header = "X-Backend"\n'
        if by == "certificate":
            tls = f'tls.cert = "{site.cert}"\ntls.key = "{site.key}"\n'
            tls += f'tls.client_ca = "{authority.ca}"'
            text += f'client_cert = "{agent.cert}"\nclient_key = "{agent.key}"\n'
            text += 'host = "shop.example"\n'
        tables += listener_and_pool(name, f'by = "{by}"{options}', backends, tls)

    node = start_node(tables=lambda _: tables)
    reports = drill(tmp_path, node, text, SSL_CERT_FILE=str(authority.ca))
    assert [(each["keeps"], failures(each)) for each in reports] == [("backend", [])] * len(KEYS)
