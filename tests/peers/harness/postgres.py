"""Debian's PostgreSQL in a folder of the test, with a port that tells its role as Patroni does."""

import os
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

from tests.peers.harness.child import PATIENCE_S
from tests.peers.harness.ports import free_port

PROGRAMS = next((each.parent for each in Path("/usr/lib/postgresql").glob("*/bin/initdb")), None)
USER = "nobody" if os.geteuid() == 0 else None
"""PostgreSQL refuses to run as root."""


def run(program: str, *words: object) -> str:
    argv = [f"{PROGRAMS}/{program}", *map(str, words)]
    done = subprocess.run(
        argv,
        user=USER,
        cwd="/",
        env={},
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


def url(port: int) -> str:
    return f"postgresql://test@127.0.0.1:{port}/postgres"


def query(port: int, statement: str) -> str:
    return run("psql", "-XAtq", url(port), "-c", statement)


class Postgres:
    """A running primary, or a standby that streams from one."""

    def __init__(self, folder: Path, primary: Postgres | None = None) -> None:
        self.folder, self.port, self.leads = folder, free_port(), primary is None
        if primary is None:
            run("initdb", "--no-sync", "-A", "trust", "-U", "test", folder)
        else:
            run("pg_basebackup", "-RN", "-c", "fast", "-d", url(primary.port), "-D", folder)
        options = f"-F -h 127.0.0.1 -p {self.port} -k ''"
        run("pg_ctl", "start", "-D", folder, "-l", folder / "log", "-o", options)
        database = self

        class Role(BaseHTTPRequestHandler):
            def do_OPTIONS(self) -> None:
                self.send_response_only(200 if database.leads else 503)
                self.end_headers()

            def do_GET(self) -> None:
                self.do_OPTIONS()

        self.role = HTTPServer(("127.0.0.1", 0), Role)
        threading.Thread(target=self.role.serve_forever, args=(0.05,), daemon=True).start()

    def promote(self) -> None:
        run("pg_ctl", "promote", "-D", self.folder)
        self.leads = True

    def close(self) -> None:
        run("pg_ctl", "stop", "-m", "immediate", "-D", self.folder)
        self.role.shutdown()
        self.role.server_close()
