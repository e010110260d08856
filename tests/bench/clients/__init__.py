"""How long real clients go unserved when the node that DNS round robin gave them fails.

    --rows WORD,…  --seconds N (how long a fault lasts at most)  --jobs N (rows at a time)

Three nodes are set up by `meshlb init` and `meshlb join`, and get listeners with TLS and HTTP/2.
The rows `floating` have the README's commands; `records` leaves out `--floating`, and `answering`
lets the nodes answer DNS instead. No systemd restarts a node. The clients are behind a router.

The resolver names the failing node first, as it does for a third of all users. Each client asks
once a second with its default settings; programs and WebSockets give up after 10 s and ask again.
The backend notes who is served. A figure is the longest time without service, in seconds. The last
columns are from a `meshlb drill` of the site's name, which ends before a long fault does.

Needs root, and Debian's chromium, firefox-esr, libnss3-tools, curl, nodejs, default-jdk-headless
and nftables.
"""

import json
import os
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path

from tests.bench.frame import rows_named
from tests.peers.harness.backends import require

HAS_RIVALS = False

FAULTS = ("stopped", "killed", "frozen", "off", "off without ICMP")
METHODS = {"floating": FAULTS, "records": FAULTS, "answering": ("frozen", "off without ICMP")}
ROWS = {f"{method}: {fault}": (method, fault) for method in METHODS for fault in METHODS[method]}
ISOLATED = ("unshare", "--mount", "--net", "--pid", "--fork", "--mount-proc", "--kill-child")


def bench(root: Path, *, rows: str = "", seconds: float = 150.0, jobs: int = 2) -> None:
    require("chromium", "firefox-esr", "certutil", "curl", "node", "javac", "nft")
    if subprocess.run([*ISOLATED, "true"], check=False).returncode:
        raise SystemExit("cannot run this bench: it needs root, to create namespaces")

    def measure(name: str) -> dict[str, str]:
        folder = tempfile.mkdtemp(dir=root)
        argv = [
            *ISOLATED,
            sys.executable,
            "-m",
            f"{__name__}.row",
            folder,
            *ROWS[name],
            str(seconds),
        ]
        bare = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}:/usr/sbin"}
        done = subprocess.run(
            argv, env=bare | {"HOME": folder}, stdout=subprocess.PIPE, check=False
        )
        return {} if done.returncode else {"row": name, **json.loads(done.stdout)}

    names, measured = list(rows_named(rows, ROWS)), list[str]()
    with ThreadPoolExecutor(jobs) as pool:
        running = [pool.submit(measure, name) for name in names]
        for cells in filter(None, (each.result() for each in as_completed(running))):
            if not measured:
                print(f"| {' | '.join(cells)} |\n{'|---' * len(cells)}|")
            print(f"| {' | '.join(cells.values())} |", flush=True)
            measured.append(cells["row"])
    if missing := [name for name in names if name not in measured]:
        raise SystemExit(f"these rows could not be measured: {', '.join(missing)}")
