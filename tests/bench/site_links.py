"""How long visitors are turned away when a link between two sites fails, or a whole site.

    --modes available,strict --seconds N

Two nodes, a backend and a floating address are at each of two sites, and a witness is at a third.
Round trips between sites take 30 ms. Five new visitors a second come to each address, and wait 2 s.
Each fault lasts for `seconds`; a figure near that means "until the end".
"""

import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from tests.bench.frame import Column, ending, print_table
from tests.peers.harness.child import wait_until
from tests.peers.harness.sites import EAST, ELSEWHERE, WEST, Sites, TwoSites

HAS_RIVALS = False
DELAY_S = 0.015
VISIT_EVERY_S = 0.2
FAULTS = {
    "east-west": [[EAST], [WEST]],
    "east-witness": [[EAST], [ELSEWHERE]],
    "west-witness": [[WEST], [ELSEWHERE]],
    "east cut off": [[EAST], [WEST, ELSEWHERE]],
    "west cut off": [[WEST], [EAST, ELSEWHERE]],
    "witness cut off": [[ELSEWHERE], [EAST, WEST]],
    "all links": [[EAST], [WEST], [ELSEWHERE]],
}
COLUMNS = [
    Column(f"{site}: {what} (s)")
    for site in ("east", "west")
    for what in ("last failure", "address dead")
]


def watch(company: TwoSites, seconds: float) -> list[float]:
    """Send visitors to both addresses, and return a figure for each column."""
    began_at, visits, figures = time.monotonic(), {EAST: [], WEST: []}, []
    with ThreadPoolExecutor(32) as pool:
        for number in range(round(seconds / VISIT_EVERY_S)):
            time.sleep(max(0.0, began_at + number * VISIT_EVERY_S - time.monotonic()))
            for site, begun in visits.items():
                begun.append(pool.submit(company.visit, site))
    for begun in visits.values():
        results = [each.result() for each in begun]
        last = max((n for n, result in enumerate(results, 1) if result != "served"), default=0)
        figures += [last * VISIT_EVERY_S, results.count("dead") * VISIT_EVERY_S]
    return figures


def has_recovered(company: TwoSites) -> bool:
    states = [node.status() for node in company.mesh.nodes]
    is_whole = all(each["quorate"] and each["members"]["alive"] == len(states) for each in states)
    return is_whole and not any(watch(company, 3.0))


def bench(root: Path, modes: str = "available,strict", seconds: float = 35) -> None:
    for mode in modes.split(","):
        rows = {}
        (root / mode).mkdir()
        with Sites(3, delay_s=DELAY_S, loss=0.0) as sites:
            company = TwoSites.begin(sites, root / mode, mode=mode, floating=True)
            with ending([*company.mesh.nodes, *company.backends]):
                for name, sides in FAULTS.items():
                    wait_until(partial(has_recovered, company), "all is well", timeout_s=180)
                    sites.cut(*(sites.hosts_at(*side) for side in sides))
                    rows[name] = watch(company, seconds)
                    sites.heal()
        print_table(f"mode {mode}", COLUMNS, rows)
