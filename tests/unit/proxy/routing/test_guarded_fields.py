"""Which headers clients must not freely send to each pool."""

from pathlib import Path

import pytest

from meshlb.config.loader import parse
from meshlb.config.schema import PoolSettings, RouteSettings, Settings
from meshlb.config.schema.sites import Site, Sites
from meshlb.proxy.routing.guarded_fields import guarded_fields_of

INGRESS = "ingress = true\nfirst_route_wins = true"
FILE = """
[[listener]]
name = "one"
bind = "127.0.0.1:1"
{lines}
[[listener]]
name = "two"
bind = "127.0.0.1:2"
routes = [{{ path = "/a", pool = "app" }}, {{ path = "/b", pool = "other" }}]
[pool]
app.backend = [{{ name = "a", address = "127.0.0.1:3" }}]
other.backend = [{{ name = "a", address = "127.0.0.1:4" }}]
login.backend = [{{ name = "a", address = "127.0.0.1:5" }}]
self.backend = [{{ name = "a", address = "127.0.0.1:1" }}]
"""


def settings_with(*routes: str, lines: str = "") -> Settings:
    listed = ", ".join(f"{{ {route} }}" for route in routes)
    text = FILE.format(lines=f"{lines}\nroutes = [{listed}]")
    if lines == INGRESS:
        text += '[node]\ndata_dir = "/data"\n[kubernetes]\ningress_class = "nginx"'
    return parse(text, directory=Path())


def pools_without(name: bytes, settings: Settings) -> set[str]:
    return {pool for pool, names in guarded_fields_of(settings).items() if name in names}


def test_a_certificate_header_is_guarded_only_for_the_pools_that_get_it() -> None:
    lines = 'headers.set_request = { X_Client = "{cert_subject}", X-Real-IP = "{client}" }'
    settings = settings_with('pool = "app"', lines=lines)
    assert guarded_fields_of(settings) == {"app": {b"x-client"}}


def test_a_login_guards_its_fields_but_none_that_other_routes_need() -> None:
    fields = '["X_Who=X-Name", "Authorization", "X-Forwarded-For", "Content-Type"]'
    auth = f'auth = {{ pool = "login", path = "/v", fields = {fields} }}'
    guarded = guarded_fields_of(settings_with(f"split = {{ app = 1, other = 1 }}, {auth}"))
    assert guarded.keys() == {"app", "other"}
    assert guarded["app"] >= {b"x-who", b"x-name", b"remote-", b"x-forwarded-user"}
    assert not guarded["app"] & {b"authorization", b"x-forwarded-for", b"content-type"}


@pytest.mark.parametrize(
    ("route", "closed"),
    [
        ('path = "/admin", refuse = 403', {"app", "other"}),
        ('host = "*.test", path = "/admin", answer.status = 404', {"app", "other"}),
        ('host = "A.test", path = "/admin", refuse = 403', {"app"}),
        ('path = "/admin", from = ["10.0.0.0/8"], pool = "app"', {"app"}),
        ('path = "/admin", pool = "app", auth = { pool = "login", path = "/v" }', {"app"}),
        ('host = "c.test", refuse = 403', set()),
        ('path = "/health", answer.text = "ok"', set()),
        ('path = "/old", redirect = "/new"', set()),
    ],
)
def test_a_path_in_a_header_is_removed_for_the_pools_of_a_closed_path(route, closed) -> None:
    hosts = 'host = "a.test", pool = "app"', 'host = "b.test", pool = "other"'
    assert pools_without(b"x-original-url", settings_with(route, *hosts)) == closed


@pytest.mark.parametrize(
    ("auth", "to_service"),
    [
        ('pool = "login", path = "/v"', 'path = "/login"'),
        ('pool = "self", path = "/v", host = "Login.test:80"', 'host = "login.test"'),
        ('pool = "self", path = "/v", host = "login.test"', 'host = "*.test"'),
        ('pool = "self", path = "/oauth2/auth?a"', 'path = "/oauth2"'),
    ],
)
def test_a_login_service_keeps_the_original_url_although_it_has_a_closed_path(
    auth, to_service
) -> None:
    settings = settings_with(
        'path = "/admin", refuse = 403',
        f'host = "app.test", path = "/in", pool = "app", auth = {{ {auth} }}',
        f'{to_service}, pool = "login"',
        'pool = "app"',
    )
    assert pools_without(b"x-original-url", settings) == {"app"}


def test_an_application_is_no_login_service_because_it_has_a_route_for_the_same_prefix() -> None:
    auth = 'auth = { pool = "login", path = "/api/verify" }'
    settings = settings_with(f'pool = "app", {auth}', 'path = "/api", pool = "app"')
    assert pools_without(b"x-original-url", settings) == {"app"}


@pytest.mark.parametrize("condition", ['path = "/api"', 'host = "*.test"'])
def test_a_service_that_is_asked_directly_lifts_no_guard_of_a_similar_route(condition) -> None:
    auth = 'auth = { pool = "login", path = "/api/verify", host = "login.test" }'
    routes = f'pool = "app", {auth}', f'{condition}, pool = "other"'
    settings = settings_with('path = "/api/admin", refuse = 403', *routes)
    assert pools_without(b"x-original-url", settings) == {"app", "other"}


def with_sites(settings: Settings, **routes: dict) -> Settings:
    """Add a site for each pool, whose host is the last word of the pool's name."""
    hosts = {}
    pools = dict(settings.pools)
    for pool, options in routes.items():
        namespace, service, port, host = pool.split("_")
        route = RouteSettings.model_validate({"host": host, "pool": pool, **options})
        hosts[host] = Site(plain=(route,))
        source = {"discover": f"k8s:{namespace}/{service}:{port}"}
        is_cluster_ip = host == "direct"
        pools[pool] = pools["app"] if is_cluster_ip else PoolSettings.model_validate(source)
    return settings.with_sites(Sites(hosts, frozenset(routes)), pools)


def test_all_pools_of_a_service_are_guarded_alike() -> None:
    auth = {"auth": {"pool": "login", "path": "/v", "fields": ["X-Who"]}}
    settings = with_sites(
        settings_with(lines=INGRESS),
        shop_app_80_a=auth,
        shop_app_http_b={},
        shop_app_80_direct={},
        shop_blog_80_c={},
        wiki_app_80_d={},
    )
    expected = {"shop_app_80_a", "shop_app_http_b", "shop_app_80_direct"}
    assert pools_without(b"x-who", settings) == expected


def test_a_refusal_in_the_file_closes_the_sites_except_for_their_login_service() -> None:
    settings = with_sites(
        settings_with('path = "/admin", refuse = 403', lines=INGRESS),
        shop_app_80_a={"auth": {"pool": "self", "path": "/v", "host": "sso"}},
        shop_blog_80_b={},
        sso_authelia_80_sso={},
    )
    assert pools_without(b"x-original-url", settings) == {"shop_app_80_a", "shop_blog_80_b"}
