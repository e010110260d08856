"""A real Prometheus, which runs until it has scraped its targets."""

import json
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from tests.peers.harness.backends import require
from tests.peers.harness.child import PATIENCE_S, Child, wait_until
from tests.peers.harness.place import Place


def wait_for_scrapes(config: dict[str, Any], count: int, place: Place, folder: Path) -> set[str]:
    """Run Prometheus in a network namespace until `count` targets are up; return their URLs."""
    require("prometheus")
    file = folder / "prometheus.yml"
    file.write_text(json.dumps(config | {"global": {"scrape_interval": "2s"}}))
    argv = ["prometheus", f"--config.file={file}", f"--storage.tsdb.path={folder}/db"]
    prometheus = Child("prometheus", argv, folder / "prometheus.log", place=place)
    urls = set[str]()

    def are_up() -> bool:
        assert prometheus.is_running, prometheus.output()
        try:
            with closing(HTTPConnection("127.0.0.1", 9090, timeout=PATIENCE_S)) as api:
                with place.entered():
                    api.request("GET", "/api/v1/targets")
                targets = json.load(api.getresponse())["data"]["activeTargets"]
        except OSError, ValueError:  # It is still starting.
            return False
        urls.update(each["scrapeUrl"] for each in targets if each["health"] == "up")
        return len(urls) == count

    prometheus.start()
    try:
        wait_until(are_up, f"Prometheus has scraped {count} targets")
    finally:
        prometheus.kill()
    return urls
