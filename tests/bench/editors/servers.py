"""Three servers of an application, with a common store."""

import json
import sqlite3
import subprocess
from contextlib import closing
from pathlib import Path

from tests.peers.harness import backends
from tests.peers.harness.backends import Backend
from tests.peers.harness.ports import free_port
from tests.peers.harness.recipes import ROOMS_PAGE, code

FOLDER = Path(__file__).parent
NAMES = ("s1", "s2", "s3")
STORE = "store.sqlite"
API_KEY = "bench"


def install() -> None:
    backends.require("node", "npm")
    version = subprocess.check_output(["node", "--version"], text=True).strip()
    if int(version[1:].partition(".")[0]) < 24:
        raise SystemExit(f"expected Node.js 24 or later, found {version}; put it first in PATH")
    installed = FOLDER / "node_modules" / ".package-lock.json"
    versions = FOLDER / "package-lock.json"
    if not installed.exists() or installed.stat().st_mtime < versions.stat().st_mtime:
        npm = ["npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund"]
        subprocess.run(npm, cwd=FOLDER, check=True)


def library_servers(root: Path, application: str) -> list[Backend]:
    """Return servers that are built from the library of tldraw or Hocuspocus."""
    with closing(sqlite3.connect(root / STORE)) as store:
        store.execute("PRAGMA journal_mode = WAL")
        store.execute("CREATE TABLE documents (name PRIMARY KEY, body, version)")
    save = code("What the application must do", "sql", ROOMS_PAGE)
    servers = _servers(root, FOLDER / f"{application.lower()}_server.mjs")
    for server in servers:
        server.set_environment(STORE=str(root / STORE), CONDITIONAL_SAVE=save)
    return servers


def etherpad_servers(root: Path, installation: Path) -> list[Backend]:
    """Start Redis, and return servers of Etherpad that use it as their database."""
    backends.require("redis-server")
    (folder := root / "redis").mkdir()
    port = free_port()
    argv = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--dir", str(folder)]
    backends.start([Backend("redis", argv, folder, port)])
    settings = {
        "ip": "127.0.0.1",
        "port": "${PORT}",
        "dbType": "redis",
        "dbSettings": {"url": f"redis://127.0.0.1:{port}"},
        "trustProxy": True,
        "authenticationMethod": "apikey",
        "loglevel": "WARN",
        "updateServer": "data:,",  # Do not ask the internet for updates.
        # All editors have one address.
        "commitRateLimiting": {"duration": 1, "points": 100_000},
        "importExportRateLimiting": {"windowMs": 1_000, "max": 100_000},
    }
    (root / "settings.json").write_text(json.dumps(settings))
    (root / "key").write_text(API_KEY)
    files = ("--settings", root / "settings.json", "--apikey", root / "key")
    servers = _servers(root, "--require", "tsx/cjs", "node/server.ts", *files)
    for server in servers:
        server.cwd = installation / "src"
    return servers


def _servers(root: Path, *arguments: object) -> list[Backend]:
    argv = ["node", *map(str, arguments)]
    servers = [Backend(name, argv, root / name, free_port()) for name in NAMES]
    for server in servers:
        server.folder.mkdir()
        server.set_environment(PORT=str(server.port), NODE_ENV="production")
    return servers
