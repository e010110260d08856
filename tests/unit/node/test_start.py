"""What a node loads before it serves: modules, for times depend on the machine."""

import subprocess
import sys

from tests.unit.config.samples import MINIMAL_WITHOUT_DNS

LOADED = f"""
import sys
from pathlib import Path
sys.modules["rich"] = None  # As `meshlb run` does.
import meshlb.cli.run, meshlb.lifecycle.process
from meshlb.config import parse
parse({MINIMAL_WITHOUT_DNS!r}, directory=Path("."))
print(*sys.modules)
import meshlb.node.config.pushing, meshlb.node.config.rotations, meshlb.node.values
from meshlb.lifecycle.startup import ADMIN_API_MODULES, MONITORING_MODULES, import_modules
import_modules(MONITORING_MODULES + ADMIN_API_MODULES)
print(*sys.modules)
"""

NEEDED_LATER = (
    "acme",
    "cryptography.x509",
    "dns",
    "hypercorn",
    "meshlb.admin.serve",
    "meshlb.demo",
    "meshlb.kubernetes",
    "meshlb.migration",
    "meshlb.migration",
    "meshlb.monitoring.monitor",
    "meshlb.nameserver",
    "meshlb.admin.api",
    "meshlb.node.acme.orders",
    "meshlb.redis",
    "prometheus_client",
    "starlette",
)
"""By operators, by Redis clients, for names in DNS, where there is TLS, or by other commands."""

NEVER_NEEDED = {"acme", "cryptography.x509", "dns", "httpx", "re2"}
"""By a member without TLS."""


def test_a_node_loads_only_what_its_clients_need_before_it_serves_them() -> None:
    done = subprocess.run(
        [sys.executable, "-c", LOADED], capture_output=True, text=True, check=True
    )
    loaded, when_ready = (set(line.split()) for line in done.stdout.splitlines())
    assert "meshlb.proxy.exchange.exchange" in loaded
    assert loaded.isdisjoint(NEEDED_LATER)
    assert "hypercorn" in when_ready
    assert sorted(when_ready & NEVER_NEEDED) == []


IN_LAYERS = """
import sys
from meshlb.lifecycle.startup import MONITORING_MODULES, RULE_MODULES, import_modules
import_modules(RULE_MODULES)  # An idle witness loads no more.
print(*sys.modules.keys() & {"prometheus_client", "meshlb.monitoring.status"})
import_modules(MONITORING_MODULES)
print(*sys.modules.keys() & {"hypercorn", "starlette", "meshlb.admin"})
"""


def test_monitoring_loads_without_the_admin_api() -> None:
    assert subprocess.check_output([sys.executable, "-c", IN_LAYERS], text=True).split() == []
