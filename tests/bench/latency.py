"""How long a request takes under half of the load that saturates, beside HAProxy and nginx.

    --rounds N --seconds N --proxies haproxy,nginx,meshlb

A first round finds out how much each proxy can do; then all get half of what the slowest of them
could, at an even pace. The clients send the same cookie, for h2load knows one list of fields.
"""

from pathlib import Path

from tests.bench.frame import chosen, counts, in_turn, print_table
from tests.bench.load import collect_cookies, h2load
from tests.bench.proxies import PROXIES, side_by_side
from tests.peers.harness.backends import Backend

CONNECTIONS = 32

COLUMNS = counts("p50 µs", "p99 µs", "p99.9 µs")


def bench(
    root: Path, rounds: int = 5, seconds: int = 4, proxies: str = "haproxy,nginx,meshlb"
) -> None:
    started = side_by_side(root, chosen(proxies, PROXIES))
    cookies = {proxy.port: collect_cookies(proxy, 1)[0] for proxy in started.values()}

    def times_us(proxy: Backend, *pace: str) -> list[int]:
        """The time of each request, the shortest first."""
        log = proxy.folder / "times"
        how = "--h1", f"-c{CONNECTIONS}", f"-D{seconds}", f"--log-file={log}", *pace
        h2load(proxy.port, cookies[proxy.port], *how)
        times = sorted(int(line.split("\t")[2]) for line in log.read_text().splitlines())
        log.unlink()
        return times

    saturated = in_turn(1, started, lambda proxy: [len(times_us(proxy)) / seconds])
    rate = min(per_s for (per_s,) in saturated.values()) / 2

    def quantiles_us(proxy: Backend) -> list[float]:
        times = times_us(proxy, f"--rps={rate / CONNECTIONS:.1f}")
        return [times[int(len(times) * part)] for part in (0.5, 0.99, 0.999)]

    medians = in_turn(rounds, started, quantiles_us)
    print_table(f"{rate:,.0f} GET a second, {CONNECTIONS} connections", COLUMNS, medians)
