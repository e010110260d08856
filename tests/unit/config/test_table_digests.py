"""Which edits of a configuration change the digests that nodes compare."""

from pathlib import Path

import pytest

from meshlb.config.file import ConfigFile
from meshlb.config.table_digests import table_digests

SECRET = "A" * 43 + "="
S1, S2 = (f'{{ name = "s{n}", address = "127.0.0.1:900{n}" }}' for n in (1, 2))
COOKIE, HEADER = '{ by = "app-cookie", name = "JSESSIONID" }', '{ by = "header", name = "Id" }'
CART, SHOP, PHP, OLD = (
    f'{{ path = "{path}", pool = "app" }}' for path in ("/cart", "/shop", "*.php", "/old/*")
)
POOL = f"""
[pool.app]
backend = [{S1}, {S2}]
sticky = [{COOKIE}, {HEADER}]
response_timeout = "120s"
health = {{ path = "/health?token=hunter2", headers = {{ Authorization = "hunter2" }} }}
"""
NODE = f"""
[node]
name = "lb-1"
data_dir = "data"
[cluster]
name = "shop"
bind = "127.0.0.1:7946"
secrets = ["{SECRET}"]
"""
FILE = f"""{NODE}
[webhook]
url = "http://127.0.0.1:9/hunter2"
[[listener]]
name = "web"
bind = "127.0.0.1:8080"
trusted_proxies = ["10.0.0.0/8", "127.0.0.0/8"]
routes = [{CART}, {SHOP}, {PHP}, {OLD}]
{POOL}"""


def changed(old: str, new: str, text: str = FILE) -> list[str]:
    assert old in text
    before, after = (table_digests(each.encode(), {}) for each in (text, text.replace(old, new)))
    return sorted({name for name, _ in before.items() ^ after.items()})


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ('"lb-1"', '"lb-2"\nzone = "b"\nworkers = 4'),
        (':7946"', ':7947"\njoin = ["127.0.0.1:7946"]'),
        (':8080"', ':8081"\naccess_log = "lb-2.log"'),
        ("[webhook]", '[admin]\nbind = "127.0.0.1:7901"\n[webhook] # A comment.'),
        (f"{S1}, {S2}", f"{S2}, {S1}"),
        (f"{CART}, {SHOP}", f"{SHOP}, {CART}"),
        ('"10.0.0.0/8", "127.0.0.0/8"', '"127.0.0.0/8", "10.0.0.0/8"'),
        ('by = "header", name = "Id"', "name = 'Id', by = 'header'"),
        ('"120s"', '"2m"'),
        ('name = "web"', 'name = "web"\nprotocol = "http"\ntimeouts = { idle = "1m" }'),
        ("hunter2", "another-password"),
        (SECRET, "B" * 43 + "="),
    ],
)
def test_own_options_spelling_and_secrets_change_no_digest(old: str, new: str) -> None:
    assert changed(old, new) == []


@pytest.mark.parametrize(
    ("old", "new", "tables"),
    [
        ("JSESSIONID", "SESSION", "pool.app"),
        (f"{COOKIE}, {HEADER}", f"{HEADER}, {COOKIE}", "pool.app"),
        (f", {S2}", "", "pool.app"),
        (":9002", ":9003", "pool.app"),
        ("[pool.app]", "[pool.app]\ntls = {}", "pool.app"),
        (f"{PHP}, {OLD}", f"{OLD}, {PHP}", "listener.web"),
        ("10.0.0.0/8", "10.0.0.0/9", "listener.web"),
        ('"web"', '"www"', "listener.web listener.www"),
        ("[cluster]", '[cluster]\nmode = "strict"', "cluster"),
    ],
)
def test_a_common_setting_changes_the_digest_of_its_table(old: str, new: str, tables: str) -> None:
    assert changed(old, new) == tables.split()


def test_the_order_of_all_routes_matters_if_the_first_one_wins() -> None:
    text = FILE.replace("routes =", "first_route_wins = true\nroutes =")
    assert changed(f"{CART}, {SHOP}", f"{SHOP}, {CART}", text) == ["listener.web"]


def test_paths_of_files_may_differ() -> None:
    paths = 'tls = { cert = "/a/c" }\nerror_pages = { 503 = "/a/e" }\nroutes = [{ files = "/a/f" },'
    assert changed("/a/", "/b/", FILE.replace("routes = [", paths)) == []


def tables_of(folder: Path, text: str) -> dict[str, bytes]:
    file = ConfigFile(folder / "node.toml")
    file.load(text.encode())
    assert file.table_digests == {}, "the file is not in force yet"
    file.mark_applied()
    return file.table_digests


def test_included_files_are_compared_and_the_own_file_is_not(tmp_path: Path) -> None:
    (tmp_path / "app.toml").write_text(POOL)
    (tmp_path / "own.toml").write_text('[pool.app]\nresponse_timeout = "7s"')
    head = 'include = ["app.toml"]\n[node]\nown_file = "own.toml"'
    text = FILE.replace(POOL, "").replace("[node]", head)
    assert tables_of(tmp_path, text) == table_digests(FILE.encode(), {})


@pytest.mark.parametrize(
    "text", [f"{NODE}witness = true", f"{FILE}[kubernetes]"], ids=["witness", "pod"]
)
def test_witnesses_and_pods_compare_nothing(tmp_path: Path, text: str) -> None:
    assert tables_of(tmp_path, text) == {}


@pytest.mark.parametrize(
    ("host", "tables"),
    [
        ('host = "*-eu"', ["listener.web"]),
        ('host_regex = "eu"', ["listener.web"]),
        ('host = "*.eu"', []),
    ],
)
def test_the_order_of_host_patterns_matters_whatever_their_paths(
    host: str, tables: list[str]
) -> None:
    first = '{ host = "shop-*", path = "/", pool = "app" }'
    second = f'{{ {host}, path = "/cart", pool = "app" }}'
    text = FILE.replace(CART, f"{first}, {second}")
    assert changed(f"{first}, {second}", f"{second}, {first}", text) == tables


def test_the_order_of_the_servers_in_the_hash_of_an_old_proxy_matters() -> None:
    text = FILE + 'old_proxy = { hash = "haproxy" }'
    assert changed(f"{S1}, {S2}", f"{S2}, {S1}", text) == ["pool.app"]

    servers = '{ name = "s1" }, { name = "s2" }'
    text = FILE + f'old_proxy = {{ hash = "haproxy", server = [{servers}] }}'
    assert changed(servers, '{ name = "s2" }, { name = "s1" }', text) == ["pool.app"]
    assert changed(f"{S1}, {S2}", f"{S2}, {S1}", text) == []
