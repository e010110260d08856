"""A worker serves by what was in the main process's files, whatever has become of them."""

import pickle
from pathlib import Path

import pytest

from meshlb.config import Settings, parse
from meshlb.config.kept_files import contents_of, with_contents
from tests.fakes.certificates import Authority
from tests.fakes.passwords import HASH

CONFIG = """
[[listener]]
name = "web"
bind = "127.0.0.1:80"
routes = [{{ pool = "app", users_file = "users" }}, {{ path = "/a", redirect = "/b" }}]
tls = {{ cert = "{cert}", key = "{key}" }}

[pool.app]
backend = [{{ name = "a", address = "10.0.0.1:443" }}]
tls = {{ ca = "{ca}" }}
"""


@pytest.fixture
def settings(tmp_path: Path) -> Settings:
    authority = Authority(tmp_path)
    files = authority.sign("any.example")
    (tmp_path / "users").write_text(f"ali:{HASH}\n")
    text = CONFIG.format(cert=files.cert, key=files.key, ca=authority.ca)
    return parse(text, directory=tmp_path)


def named(settings: Settings) -> list[Path | None]:
    (listener,), pool = settings.listeners, settings.pools["app"]
    assert listener.tls is not None
    assert pool.tls is not None
    return [listener.routes[0].users_file, listener.tls.cert, listener.tls.key, pool.tls.ca]


def test_changed_or_deleted_files_are_read_from_the_kept_contents(settings: Settings) -> None:
    contents = contents_of(settings)
    before = [path and path.read_bytes() for path in named(settings)]
    assert len(contents) == len(before) == 4
    for path in contents:
        path.unlink()
    next(iter(contents)).write_text("others")
    kept = pickle.loads(pickle.dumps(with_contents(settings, contents)))
    assert [path and path.read_bytes() for path in named(kept)] == before
    assert kept == settings
