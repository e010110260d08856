"""Asks imported configurations and the old proxies the same. See `make beside`."""

import argparse
import random
import sys
import tempfile
from collections import Counter
from pathlib import Path

from meshlb.foreign_syntax.source import SourceKind
from tests.peers.beside import snippets
from tests.peers.beside.access.comparison import LET_IN, SILENT, AccessDialect, Comparison, Finding
from tests.peers.beside.access.haproxy import HAProxyAccess
from tests.peers.beside.access.nginx import NginxAccess
from tests.peers.beside.edits import EditComparison
from tests.peers.beside.forwarded import ForwardedComparison
from tests.peers.beside.haproxy import HAProxy
from tests.peers.beside.nginx import Nginx
from tests.peers.beside.received import ReceivedComparison
from tests.peers.beside.trial import Dialect, Difference, Trial
from tests.peers.harness.child import Child
from tests.peers.harness.loaded import REPOSITORY, Loader

DIALECTS: dict[str, Dialect] = {"haproxy": HAProxy(), "nginx": Nginx()}
ACCESS_DIALECTS: dict[str, AccessDialect] = {"haproxy": HAProxyAccess(), "nginx": NginxAccess()}
BATCH = 50
"""Configurations for one process of the old proxy."""


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.peers.beside")
    parser.add_argument("proxies", nargs="*", choices=[[], *DIALECTS, "squid"], default=[])
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32))
    parser.add_argument("--samples", type=int, default=500, help="of each proxy")
    parser.add_argument("--only", choices=["routing", "access", "edits", "received", "snippets"])
    parser.add_argument("--shown", type=int, default=4, help="findings of each kind to shrink")
    chosen = parser.parse_args()
    print(f"seed {chosen.seed}", flush=True)
    Child.loaders = [Loader(REPOSITORY)]
    try:
        found = [
            difference
            for proxy in chosen.proxies or (*DIALECTS, "squid")
            for name, compare in (
                ("routing", compare_routing),
                ("access", compare_access),
                ("edits", compare_edits),
                ("received", compare_forwarded if proxy == "nginx" else compare_received),
                ("snippets", compare_snippets),
            )
            if chosen.only in (None, name) and (proxy != "squid" or name == "received")
            for difference in compare(
                proxy, random.Random(chosen.seed), chosen.samples, chosen.shown
            )
        ]
    finally:
        for child in Child.started:
            child.kill()
        Child.loaders[0].close()
    sys.exit(bool(found))


def compare_access(proxy: str, chance: random.Random, count: int, shown: int) -> list[Finding]:
    """Return the worst finding of each configuration, and print some of each kind."""
    with tempfile.TemporaryDirectory() as folder:
        comparison = Comparison(ACCESS_DIALECTS[proxy], Path(folder))
        samples = [comparison.sample(chance) for _ in range(count)]
        found = [each for each in comparison.findings(samples) if each]
        print(f"{proxy}, access rules: {comparison.summary()}", flush=True)
        examples = []
        for fault in (LET_IN, SILENT):
            if alike := [each for each in found if each.fault == fault]:
                print(f"{fault}: {len(alike)} configurations", flush=True)
                examples += alike[:shown]
        for each in comparison.shrunk(examples):
            print(comparison.describe(each), flush=True)
    return found


def compare_edits(proxy: str, chance: random.Random, count: int, shown: int) -> list[Finding]:
    """Return the requests that reach a backend differently, and print some."""
    with tempfile.TemporaryDirectory() as folder:
        comparison = EditComparison(ACCESS_DIALECTS[proxy], Path(folder))
        samples = [comparison.sample(chance) for _ in range(count)]
        found = [each for each in comparison.findings(samples) if each]
        print(f"{proxy}, edits: {comparison.summary()}, {len(found)} differ", flush=True)
        for each in comparison.shrunk(found[:shown]):
            print(comparison.describe(each), flush=True)
    return found


def compare_forwarded(proxy: str, chance: random.Random, count: int, shown: int) -> list[Finding]:
    """Return the files of nginx that pass `--strict`, and yet differ; print some."""
    with tempfile.TemporaryDirectory() as folder:
        comparison = ForwardedComparison(Path(folder))
        samples = [comparison.sample(chance) for _ in range(count)]
        found = [each for each in comparison.findings(samples) if each]
        print(f"{proxy}, received: {comparison.summary()}, {len(found)} differ", flush=True)
        for each in comparison.shrunk(found[:shown]):
            print(comparison.describe(each), flush=True)
    return found


def compare_received(proxy: str, chance: random.Random, count: int, shown: int) -> list[str]:
    """Return the files whose servers get other probes or passwords, and print some."""
    with tempfile.TemporaryDirectory() as folder:
        comparison = ReceivedComparison(SourceKind(proxy), Path(folder))
        found = list(comparison.differences([comparison.sample(chance) for _ in range(count)]))
        print(f"{proxy}, received: {dict(comparison.counts)}, {len(found)} differ", flush=True)
        print(*sorted(found, key=len)[:shown], sep="\n", flush=True)
    return found


def compare_snippets(proxy: str, chance: random.Random, count: int, shown: int) -> list[str]:
    """Return how a node and nginx differ for the snippets of Ingress objects, and print some."""
    if proxy != "nginx":
        return []
    counts = Counter[str]()
    with tempfile.TemporaryDirectory() as folder:
        found = sorted(snippets.sweep(chance, count, Path(folder), counts), key=len)
    print(f"snippets: {dict(counts)}, {len(found)} differ", *found[:shown], sep="\n", flush=True)
    return found


def compare_routing(proxy: str, chance: random.Random, count: int, shown: int) -> list[Difference]:
    """What differs, the first one of each configuration; prints some of each kind."""
    found: dict[tuple[str, object], Difference] = {}
    with tempfile.TemporaryDirectory() as folder:
        trial = Trial(DIALECTS[proxy], Path(folder))
        for begin in range(0, count, BATCH):
            samples = [trial.dialect.sample(chance) for _ in range(min(BATCH, count - begin))]
            for each in trial.differences(samples):
                found.setdefault((each.fault, each.sample), each)
        print(f"{proxy}: {trial.compared} configurations, {trial.requests} requests", flush=True)
        for fault in sorted({fault for fault, _ in found}):
            alike = [each for each in found.values() if each.fault == fault]
            print(f"\n{fault}: {len(alike)} configurations")
            for each in alike[:shown]:
                print(trial.smallest(each), flush=True)
    return list(found.values())


if __name__ == "__main__":
    main()
