"""How two configurations differ, in words, and what of it a running node refuses."""

from pathlib import Path

import pytest

from meshlb.config.changes import differences
from meshlb.config.loader import parse
from meshlb.config.schema import Settings
from meshlb.errors import ConfigError

SECRET = "QUFBQUFBQUFBQUFBQUFBQUFBQUFBQUFBQUFBQUFBQUE="
OTHER = "QkJCQkJCQkJCQkJCQkJCQkJCQkJCQkJCQkJCQkJCQkI="

FILE = f"""
[node]
name = "lb-1"
[cluster]
name = "shop"
bind = "127.0.0.1:7946"
secrets = ["{SECRET}"]
[[listener]]
name = "web"
bind = "127.0.0.1:8080"
pool = "app"
[pool.app]
sticky = [{{ by = "cookie" }}]
[[pool.app.backend]]
name = "s1"
address = "127.0.0.1:9001"
[[pool.app.backend]]
name = "s2"
address = "127.0.0.1:9002"
"""


def settings(*changes: tuple[str, str], more: str = "") -> Settings:
    text = FILE
    for old, new in changes:
        assert old in text
        text = text.replace(old, new)
    return parse(text + more, directory=Path("/nowhere"))


def told(*changes: tuple[str, str], more: str = "") -> list[str]:
    return [str(found) for found in differences(settings(), settings(*changes, more=more))]


def refused(*changes: tuple[str, str], more: str = "") -> list[str]:
    found = differences(settings(), settings(*changes, more=more))
    return [str(each) for each in found if each.needs_restart]


def test_equal_files_have_no_differences() -> None:
    assert told() == []


def test_each_difference_is_named_with_both_values() -> None:
    assert told(
        ('pool = "app"', 'pool = "app"\ntimeouts = { idle = "90s" }\nmax_head = "64KiB"'),
        ("127.0.0.1:9002", "127.0.0.1:9003"),
        ('name = "s1"', 'name = "s1"\nweight = 5'),
        ("[pool.app]", '[pool.app]\nconnect_timeout = "1500ms"'),
    ) == [
        "listener.web.timeouts.idle: 60s → 90s",
        "listener.web.max_head: 32768B → 65536B",
        "pool.app.connect_timeout: 5s → 1.5s",
        "pool.app.backend.s1.weight: 1 → 5",
        "pool.app.backend.s2.address: 127.0.0.1:9002 → 127.0.0.1:9003",
    ]


def test_added_and_removed_tables_are_matched_by_name() -> None:
    assert told(
        ('name = "s1"', 'name = "s3"'),
        more='[[listener]]\nname = "two"\nbind = "127.0.0.1:8081"\npool = "app"\n',
    ) == [
        "listener.two: added",
        "pool.app.backend.s1: removed",
        "pool.app.backend.s3: added",
    ]


def test_reordering_backends_is_a_difference() -> None:
    swapped = told(('name = "s1"', 'name = "x"'), ('name = "s2"', 'name = "s1"'),
                   ('name = "x"', 'name = "s2"'), ("9001", "9"), ("9002", "9001"),
                   ('127.0.0.1:9"', '127.0.0.1:9002"'))  # fmt: skip
    assert swapped == ["pool.app.backend: order changed"]


def test_lists_are_shown_as_they_are_and_rules_by_their_source() -> None:
    assert told(
        ('pool = "app"', 'pool = "app"\ntrusted_proxies = ["10.0.0.0/8"]'),
        ('{ by = "cookie" }', '{ by = "cookie" }, { by = "source-ip" }'),
    ) == [
        "listener.web.trusted_proxies: [] → [10.0.0.0/8]",
        "pool.app.sticky: [cookie] → [cookie, source-ip]",
    ]


def test_a_change_within_a_list_of_tables_without_names_is_named() -> None:
    assert told(('{ by = "cookie" }', '{ by = "cookie", name = "LB", ttl = "1h" }')) == [
        "pool.app.sticky[0].name: nothing → LB",
        "pool.app.sticky[0].ttl: 1200s → 3600s",
    ]


def test_tables_without_names_are_shown_by_their_first_option() -> None:
    def routed(*names: str) -> Settings:
        routes = ", ".join(f'{{ names = ["{name}"], pool = "app" }}' for name in names)
        return settings(('pool = "app"', f'pool = "app"\nprotocol = "tcp"\nsni = [{routes}]'))

    (found,) = differences(routed("a.example"), routed("a.example", "b.example"))
    assert str(found) == "listener.web.sni: [[a.example]] → [[a.example], [b.example]]"


def test_a_secret_is_never_shown() -> None:
    (told_of,) = told((SECRET, OTHER))
    assert told_of == "cluster.secrets: changed"


def test_a_header_value_is_never_shown() -> None:
    def with_fields(value: str) -> Settings:
        fields = f'[listener.headers.set_request]\n"X-Api-Key" = "{value}"\n'
        return settings(("[pool.app]", f"{fields}[pool.app]"))

    (found,) = differences(with_fields("hush"), with_fields("hush hush"))
    assert str(found) == "listener.web.headers.set_request: changed"


@pytest.mark.parametrize(
    "option",
    [
        'header = {{ "X-Origin-Verify" = "{}" }}',
        'cookie = {{ preview = "{}" }}',
        'query = {{ key = "{}" }}',
        'unless = [{{ header = {{ "X-Api-Key" = "{}" }} }}]',
    ],
)
def test_the_values_that_routes_ask_for_are_never_shown(option: str) -> None:
    def asking_for(value: str) -> Settings:
        route = f'[[listener.routes]]\npool = "app"\n{option.format(value)}\n'
        return settings(("[pool.app]", f"{route}[pool.app]"))

    (found,) = differences(asking_for("hush"), asking_for("hush hush"))
    assert str(found).endswith(": changed"), found


def test_a_wrong_value_of_a_private_option_is_not_shown() -> None:
    with pytest.raises(ConfigError) as caught:
        settings(("[pool.app]", '[[listener.routes]]\nheader = "hush"\n[pool.app]'))
    assert "hush" not in str(caught.value.faults)


def test_listeners_pools_secrets_and_seeds_can_be_reloaded() -> None:
    assert refused(
        ('secrets = ["', f'join = ["127.0.0.1:1"]\nsecrets = ["{OTHER}", "'),
        ('name = "web"', 'name = "www"'),
        ('name = "lb-1"', 'name = "lb-1"\nshutdown_timeout = "1m"'),
        ("pool.app", "pool.other"),
        ('pool = "app"', 'pool = "other"'),
    ) == []  # fmt: skip


def test_node_identity_cluster_mode_and_admin_address_need_a_restart() -> None:
    assert refused(
        ('name = "lb-1"', 'name = "lb-2"\ndata_dir = "/there"'),
        ('name = "shop"', 'name = "shop"\nmode = "strict"\nprofile = "wan"'),
        more='[admin]\nbind = "127.0.0.1:7999"\n',
    ) == [
        "node.name: lb-1 → lb-2",
        "node.data_dir: nothing → /there",
        "cluster.mode: safe → strict",
        "cluster.profile: lan → wan",
        "admin.bind: 127.0.0.1:7900 → 127.0.0.1:7999",
    ]


def test_adding_or_removing_the_cluster_needs_a_restart() -> None:
    with_cluster = settings()
    start, end = FILE.index("[cluster]"), FILE.index("[[listener]]")
    alone = parse(FILE[:start] + FILE[end:], directory=Path("/nowhere"))
    for old, new, word in ((with_cluster, alone, "removed"), (alone, with_cluster, "added")):
        (found,) = differences(old, new)
        assert (str(found), found.needs_restart) == (f"cluster: {word}", True)
        assert found.changes_identity


def test_an_upgrade_can_change_workers_but_not_the_name_or_data_dir() -> None:
    for change, is_another in (
        (('name = "lb-1"', 'name = "lb-9"'), True),
        (('name = "lb-1"', 'name = "lb-1"\ndata_dir = "/there"'), True),
        (('name = "lb-1"', 'name = "lb-1"\nworkers = 3'), False),
    ):
        (found,) = differences(settings(), settings(change))
        assert found.changes_identity == is_another, found


def test_the_zone_of_a_node_is_its_own_and_takes_an_upgrade() -> None:
    (found,) = differences(settings(), settings(('name = "lb-1"', 'name = "lb-1"\nzone = "east"')))
    assert str(found) == "node.zone: nothing → east"
    assert (found.needs_restart, found.changes_identity, found.is_per_node) == (True, False, True)


def test_a_route_without_a_host_is_shown_by_the_first_option_that_it_has() -> None:
    routes = 'routes = [{ path = "/a", refuse = 403 }, { host = "b.example", pool = "app" }]'
    before = settings(('pool = "app"', 'routes = [{ path = "/", pool = "app" }]'))
    (found,) = differences(before, settings(('pool = "app"', routes)))
    assert str(found) == "listener.web.routes: [/] → [/a, b.example]"
