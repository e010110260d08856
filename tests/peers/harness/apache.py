"""Apache's httpd, which serves nobody as root."""

import os
from collections.abc import Iterable
from pathlib import Path

import pytest

from tests.peers.harness.backends import Backend, require, tool
from tests.peers.harness.ports import free_port

MODULES = Path("/usr/lib/apache2/modules")
CONFIG = """
ServerRoot {folder}
ServerName localhost
PidFile {folder}/pid
ErrorLog /dev/stderr
Listen 127.0.0.1:{port}
DocumentRoot {folder}/files
"""


def apache(folder: Path, modules: Iterable[str], lines: str) -> Backend:
    """One server; `lines` are its configuration, and it may write `folder`."""
    require("apache2")
    port = free_port()
    for each in (folder, folder / "files"):
        each.mkdir(exist_ok=True)
        each.chmod(0o777)
    text = CONFIG.format(folder=folder, port=port)
    for name in ("mpm_event", "authz_core", *modules):
        module = MODULES / f"mod_{name}.so"
        if not module.exists():
            pytest.skip(f"{module.name} of Apache is not installed")
        text += f"LoadModule {name}_module {module}\n"
    if os.geteuid() == 0:
        text += "User www-data\nGroup www-data\n"
    config = folder / "apache.conf"
    config.write_text(text + lines)
    # -X: one process, because SIGKILL would leave its children running.
    return Backend("apache", [tool("apache2"), "-X", "-f", str(config)], folder, port)
