"""A file or an expression that many options name is read or compiled once in each load."""

import pickle
from collections import Counter
from pathlib import Path, PosixPath

import pytest

from meshlb.config import load
from meshlb.core import expressions
from meshlb.core.expressions import UNUSED_EXPRESSIONS_MAX, host_expression_of
from meshlb.errors import ConfigError
from tests.fakes.certificates import Authority
from tests.unit.config.samples import MINIMAL

USER = "ann:{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=\n"


def with_sites(folder: Path, count: int, route: str, pool: str = "") -> Path:
    """Write a file with a route and a pool for each site; `@` stands for the site's number."""
    site = f'[[listener.routes]]\npool = "p@"\n{route}\n'
    site += f'[pool.p@]\nbackend = [{{ name = "s", address = "127.0.0.1:9" }}]\n{pool}\n'
    sites = "".join(site.replace("@", str(number)) for number in range(count))
    (folder / "node.toml").write_text(MINIMAL + sites)
    return folder / "node.toml"


def test_more_sites_cause_no_more_reads_of_the_files_that_they_share(tmp_path):
    opened = Counter()

    class CountingPath(PosixPath):
        def open(self, *arguments, **options):
            opened[self.name] += 1
            return super().open(*arguments, **options)

    Authority(tmp_path, "ca").sign("own")
    (tmp_path / "users").write_text(USER)
    (tmp_path / "busy.html").write_text("<p>busy")
    route = 'host = "h@.test"\nusers_file = "users"\nerror_pages = { "503" = "busy.html" }'
    pool = 'tls = { ca = "ca.pem", cert = "own.pem", key = "own.key" }'
    counts = []
    for site_count in (1, 20):
        opened.clear()
        load(CountingPath(with_sites(tmp_path, site_count, route, pool)))
        counts.append(dict(opened))
    assert counts[0] == counts[1]
    assert counts[0].keys() >= {"users", "busy.html", "ca.pem", "own.pem", "own.key"}


def test_a_fault_is_reported_at_each_option_and_is_forgotten_after_the_load(tmp_path):
    path = with_sites(tmp_path, 2, 'host = "h@.test"\nusers_file = "users"')
    with pytest.raises(ConfigError) as refusal:
        load(path)
    assert sum("users_file" in fault for fault in refusal.value.faults) == 2
    (tmp_path / "users").write_text(USER)
    assert len(load(path).listeners[0].routes) == 2


def test_the_expressions_of_the_settings_stay_compiled(tmp_path, monkeypatch):
    route = "host_regex = '^h@$'\nheader_regex = { A = '^a@$' }"
    settings = load(with_sites(tmp_path, UNUSED_EXPRESSIONS_MAX + 1, route))
    monkeypatch.setattr(expressions, "_compile", None)  # Compiling would fail now.
    first = settings.listeners[0].routes[0]
    assert host_expression_of(first.host_regex).matches(b"H0")
    assert expressions.expression_of(first.header_regex[0][1]).matches(b"a0")
    assert pickle.loads(pickle.dumps(first)) == first
