"""What Ingress objects become: who answers a request, what is rejected, and the names of pools."""

import base64
import random
import re
from pathlib import Path

import pytest

from meshlb.kubernetes.ingresses import FINDINGS_MAX
from meshlb.kubernetes.kinds import SECRETS, SERVICES, Name
from meshlb.kubernetes.translation.config_map import ControllerConfig
from meshlb.model import PoolName
from tests.fakes.certificates import Authority
from tests.unit.kubernetes.cluster import NAMED_COOKIE, USER, Cluster, named
from tests.unit.kubernetes.translation.cluster import LOGIN, OFFICE
from tests.unit.migration.importing import http_answer


def test_exact_hosts_come_before_wildcards(cluster: Cluster) -> None:
    cluster.ingress("any", "/=any")
    cluster.ingress("wild", "*.a.test/=wild")
    cluster.ingress("root", "b.test/")
    cluster.ingress("api", "b.test/api=api x.a.test/api=api")
    assert cluster.table() == [
        *("b.test/api shop_api_80", "b.test shop_app_80", "x.a.test/api shop_api_80"),
        *("*.a.test shop_wild_80", " shop_any_80"),
    ]


def test_the_oldest_object_gets_a_path_and_the_other_one_a_note(cluster: Cluster) -> None:
    cluster.ingress("z/old", "a.test/")
    cluster.ingress("a/new", "a.test/")
    assert cluster.table() == ["a.test z_app_80"]
    assert cluster.notes == {"a/new": "path /: z/old already has this path; left out"}


def test_a_pool_is_named_after_its_service_key_and_protocol(cluster: Cluster) -> None:
    cluster.ingress("other/first", "first.test/", NAMED_COOKIE)
    cluster.ingress("plain", "plain.test/")
    cluster.ingress("rpc", "rpc.test/", {"backend-protocol": "GRPCS"})
    cluster.ingress("by-user", "user.test/", {"upstream-hash-by": "$http_x_user"})
    cluster.ingress("pages", "a.test/", NAMED_COOKIE)
    cluster.ingress("sockets", "a.test/ws", {**NAMED_COOKIE, "proxy-read-timeout": "3600"})
    pools = cluster.settings().pools
    assert sorted(pools) == [
        *("other_app_80_route", "shop_app_80", "shop_app_80_h2_tls"),
        *("shop_app_80_route", "shop_app_80_x-user"),
    ]
    assert pools["shop_app_80_route"].response_timeout_s == 3_600
    assert str(pools["shop_app_80_route"].discover) == "k8s:shop/app:80"
    cluster.objects.ingresses.pop(named("pages"))
    cluster.objects.ingresses.pop(named("plain"))
    assert "a.test/ws shop_app_80_route" in cluster.table()


def test_an_older_namespace_shortens_no_timeout_of_a_shared_pool(cluster: Cluster) -> None:
    external = SERVICES.trim({"spec": {"type": "ExternalName", "externalName": "db.example"}})
    for namespace, seconds in (("x", "1"), ("y", "30")):
        cluster.objects.services[Name(namespace, "app")] = external
        says = {"proxy-connect-timeout": seconds, "proxy-read-timeout": seconds}
        cluster.ingress(f"{namespace}/a", f"{namespace}.test/", says)
    (pool,) = cluster.settings().pools.values()
    assert (pool.connect_timeout_s, pool.response_timeout_s, cluster.notes) == (30, 30, {})


@pytest.mark.parametrize(
    ("both", "newer", "option"),
    [
        (NAMED_COOKIE, {"session-cookie-domain": "b.test"}, "sticky"),
        (NAMED_COOKIE, {"session-cookie-max-age": "60"}, "sticky"),
        (NAMED_COOKIE, {"session-cookie-path": "/b"}, ""),
        ({}, {"load-balance": "ewma"}, "balance"),
        ({"backend-protocol": "HTTPS", "proxy-ssl-verify": "on"}, {"proxy-ssl-name": "b"}, "tls"),
    ],
)
def test_an_object_gets_a_note_while_an_older_one_decides_about_its_pool(
    cluster: Cluster, both: dict[str, str], newer: dict[str, str], option: str
) -> None:
    cluster.ingress("a", "a.test/", both)
    cluster.ingress("b", "b.test/", both | newer)
    cluster.settings()
    found = {name: re.findall("`(.*)`", note) for name, note in cluster.notes.items()}
    assert found == ({"shop/b": [option]} if option else {})
    del cluster.objects.ingresses[named("a")]
    cluster.settings()
    assert cluster.notes == {}


def test_long_names_stay_apart(cluster: Cluster) -> None:
    long = "n" * 63
    cluster.ingress(f"{long}/a", f"a.test/={'s' * 62}a b.test/={'s' * 62}b")
    names = list(cluster.settings().pools)
    assert [len(name) for name in names] == [63, 63]


@pytest.mark.parametrize(
    ("says", "reason"),
    [
        ({"configuration-snippet": "deny all;"}, "set `kubernetes.allow_snippets`"),
        ({"auth-type": "basic", "auth-secret": "absent"}, "there is no Secret shop/absent"),
        ({"auth-type": "basic", "auth-secret": "other/users"}, "a Secret in the namespace shop"),
        ({"auth-type": "basic", "auth-secret": "../../etc/x"}, "a Secret in the namespace shop"),
        ({"auth-type": "basic", "auth-secret": "empty"}, "the Secret shop/empty has no `auth`"),
        ({"auth-type": "basic", "auth-secret": "odd"}, "`auth` of the Secret shop/odd, line 1"),
        ({"auth-type": "digest"}, "meshlb cannot enforce auth-type: digest"),
        ({"auth-url": "http://localhost.:7900/v1/status"}, ""),
        ({"auth-url": "http://0.0.0.0:81/"}, "leads to the node's loopback"),
        ({"auth-url": "http://[::ffff:7f00:1]:81/"}, "leads to the node's loopback"),
        ({"auth-url": "http://Login.LOCALHOST:81/"}, "leads to the node's loopback"),
        ({**LOGIN, "auth-method": "HEAD"}, "cannot enforce auth-method"),
        ({**LOGIN, "auth-proxy-set-headers": "shop/group"}, "cannot enforce auth-proxy-set"),
        ({"enable-global-auth": "true"}, "cannot enforce enable-global-auth"),
        ({"enable-owasp-core-rules": "true"}, "cannot enforce enable-owasp-core-rules"),
        ({"proxy-ssl-secret": "shop/ca", "proxy-ssl-verify": "on"}, "enforce proxy-ssl-secret"),
        ({"auth-url": "http://login.test:7900/"}, "not one that the nodes use"),
        ({"permanent-redirect": "https://$arg_to/"}, "no other variables than $host"),
        ({"permanent-redirect": "https://b.test/{host}"}, "without braces"),
        ({**LOGIN, "auth-response-headers": "Cookie"}, "cannot set this header"),
        ({"auth-url": "https://$host/admin/verify"}, "expected an object without a login"),
    ],
)
def test_a_rejected_object_closes_its_own_paths_and_no_others(
    cluster: Cluster, says: dict[str, str], reason: str
) -> None:
    cluster.secret("other/users", {"auth": USER})
    cluster.secret("empty", {})
    cluster.secret("odd", {"auth": b"\xff\x00"})
    cluster.ingress("faulty", "a.test/admin", says)
    cluster.ingress("sound", "a.test/ b.test/")
    assert cluster.table() == ["a.test/admin 503", "a.test shop_app_80", "b.test shop_app_80"]
    assert list(cluster.rejected) == ["shop/faulty"]
    assert reason in cluster.rejected["shop/faulty"]


@pytest.mark.parametrize(
    "says",
    [
        {"auth-tls-secret": "shop/ca"},
        {"auth-tls-secret": "shop/ca", "auth-tls-verify-client": "optional"},
        {"auth-tls-secret": "a/b", "auth-tls-verify-client": "off", "auth-tls-match-cn": "CN=a"},
        {"server-snippet": "deny 192.0.2.1;"},
        {"server-snippet": "include rules.conf;"},
    ],
)
def test_a_restriction_of_a_whole_host_closes_the_whole_host(
    cluster: Cluster, says: dict[str, str]
) -> None:
    cluster.ingress("sound", "a.test/ b.test/")
    cluster.ingress("faulty", "a.test/admin", says)
    assert cluster.table() == ["a.test/admin 503", "a.test 503", "b.test shop_app_80"]
    assert "shop/faulty restricts access to all of a.test" in cluster.rejected["shop/sound"]


def test_snippets_are_translated_where_they_are_allowed(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, allows_snippets=True)
    cluster.ingress("a", "a.test/", {"configuration-snippet": 'more_set_headers "X-A: b";'})
    (route,) = cluster.settings().listeners[0].routes
    assert route.headers.set_response == (("X-A", "b"),)


def test_an_alias_never_takes_the_host_of_another_object(cluster: Cluster) -> None:
    cluster.ingress("evil/a", "a.test/", {"server-alias": "b.test, c.test"})
    cluster.ingress("b", "b.test/api")
    assert cluster.table() == ["a.test evil_app_80", "b.test/api shop_app_80", "c.test evil_app_80"]


def test_a_certificate_serves_only_the_hosts_that_its_object_names(cluster: Cluster) -> None:
    cluster.certificate("evil/cert", "b.test")
    cluster.ingress(
        "evil/a", "a.test/", tls=[{"hosts": ["a.test", "b.test"], "secretName": "cert"}]
    )
    cluster.ingress("b", "b.test/", tls=[{"hosts": ["b.test"], "secretName": "cert"}])
    cluster.ingress("c", "c.test/")
    sites = cluster.settings().sites.hosts
    assert [host for host, site in sites.items() if site.certificates] == ["a.test"]
    assert sites["a.test"].certificates[0].stat().st_mode & 0o777 == 0o600
    assert "there is no Secret shop/cert" in cluster.notes["shop/b"]
    assert cluster.table(0)[1:] == ["b.test https://{host}", "c.test shop_app_80"]
    assert cluster.table(1)[1:] == ["b.test shop_app_80", "c.test shop_app_80"]
    behind_proxy = cluster.table(0, 'trusted_proxies = ["10.0.0.1"]')
    assert behind_proxy[:2] == ["https a.test evil_app_80", "a.test https://{host}"]


def test_users_come_from_the_secret_in_the_namespace_of_the_object(cluster: Cluster) -> None:
    cluster.secret("users", {"auth": USER})
    cluster.secret("other/users", {"auth": USER.replace(b"ann", b"bob")})
    for name, place in (("a", "a.test/a"), ("other/b", "a.test/b")):
        cluster.ingress(name, place, {"auth-type": "basic", "auth-secret": "users"})
    routes = cluster.settings().listeners[0].routes
    assert {r.path: r.users_file.read_bytes()[:3] for r in routes} == {"/a": b"ann", "/b": b"bob"}


def test_an_external_name_is_looked_up_in_dns(cluster: Cluster) -> None:
    spec = {"type": "ExternalName", "externalName": "db.example."}
    cluster.objects.services[named("app")] = SERVICES.trim({"spec": spec})
    cluster.ingress("a", "a.test/")
    (pool,) = cluster.settings().pools.values()
    assert (str(pool.discover), pool.allows_loopback) == ("dns:db.example:80", False)


PATTERN = {"use-regex": "true"}


@pytest.mark.parametrize(
    ("objects", "answers"),
    [
        (
            [("/.*", PATTERN), ("/(admin|metrics)", OFFICE)],
            {"/admin": "403", "/METRICS/x": "403", "/shop": "0"},
        ),
        ([("/", {"use-regex": "1"}), ("/admin", OFFICE)], {"/Admin.php": "403", "/a": "0"}),
        (
            [("/", {}), ("/v1/(.*)", {"rewrite-target": "/$1"}), ("/admin", OFFICE)],
            {"/ADMIN": "403", "/v1/a": "1:/a"},
        ),
        ([("/", {}), ("/.*", {**PATTERN, **OFFICE})], {"/": "403", "/a": "403"}),
        ([("/ui", {}), ("/(.*)", {**PATTERN, **OFFICE})], {"/ui/a": "403"}),
        ([("/(.*)", PATTERN), ("/api", OFFICE)], {"/api/a": "403", "/a": "0"}),
        ([("/open/.+", PATTERN), ("/", OFFICE)], {"/open/": "403", "/open/a": "0"}),
        ([("/(.+)", {"rewrite-target": "/a/$1"}), ("/", OFFICE)], {"/": "403", "/b": "0:/a/b"}),
        ([("/*", {}), ("/", OFFICE)], {"/a": "403"}),
        ([("/open/*", {}), ("/", OFFICE)], {"/open/a": "403"}),
        (
            [("/tools/[a-z]+", {**PATTERN, **OFFICE}), ("/", {})],
            {"/tools/a": "403", "/TOOLS/a": "403", "/a": "1"},
        ),
        (
            [("/", {}), ("/admin(/|$)(.*)", {"rewrite-target": "/$2", **OFFICE})],
            {"/ADMIN": "403", "/admin/a": "403", "/a": "0"},
        ),
        ([("/", {}), ("/a[0-9]|/b", {**PATTERN, **OFFICE})], {"/a1": "403", "/b": "403"}),
        ([("/", {}), ("/a/(?!b)", {**PATTERN, **OFFICE})], {"/A/c": "503", "/b": "0"}),
        ([("/", {}), ("/(?!b)", {**PATTERN, **OFFICE})], {"/a": "503"}),
        ([("/", {}), ("/a(?!b)|/c", {**PATTERN, **OFFICE})], {"/c": "503"}),
        ([("/", {}), ("/a", {"rewrite-target": "/$host"})], {"/A": "503", "/b": "0"}),
        ([("/", {"whitelist-source-range": "10.0.0.0/8,::/0"})], {"/": "403"}),
        ([("/", {"denylist-source-range": "::/0"})], {"/": "0"}),
        ([("/", {"whitelist-source-range": "all"})], {"/": "503"}),
        ([("/", {"whitelist-source-range": ","})], {"/": "503"}),
    ],
)
def test_a_client_that_ingress_nginx_refuses_gets_in_through_no_other_object(
    cluster: Cluster, objects: list[tuple[str, dict[str, str]]], answers: dict[str, str]
) -> None:
    """The Service of each object is named by its number."""
    for number, (path, says) in enumerate(objects):
        cluster.ingress(f"i{number}", f"a.test{path}=s{number}", says)
    listener = cluster.settings().listeners[0]
    found = {path: http_answer(listener, "a.test", path) for path in answers}
    assert {path: re.sub("shop_s|_80", "", end) for path, end in found.items()} == answers


@pytest.mark.parametrize("rules", [{}, {"denylist-source-range": "10.0.0.1"}])
def test_satisfy_any_without_an_allowlist_still_requires_the_login(
    cluster: Cluster, rules: dict[str, str]
) -> None:
    cluster.ingress("a", "a.test/", {"satisfy": "any", **LOGIN, **rules})
    assert [route.auth is not None for route in cluster.settings().listeners[0].routes] == [True]


def test_the_file_comes_first_with_its_routes_fields_and_pools(cluster: Cluster) -> None:
    cluster.ingress("a", "a.test/")
    settings = cluster.settings("""first_route_wins = true
routes = [{ path = "/metrics", refuse = 403 }]
headers = { set_request = { x-real-ip = "hidden" }, remove_response = ["Server"] }
[pool.shop_app_80]
discover = "k8s:shop/app:80"
sticky = [{ by = "query", name = "id" }]""")
    plain, secure = settings.listeners
    assert [route.path for route in plain.routes] == ["/metrics", None]
    assert dict(plain.headers.set_request) == {
        "x-real-ip": "hidden",
        "X-Forwarded-Scheme": "http",
        "X-Scheme": "http",
        "X-Forwarded-Port": "80",
    }
    assert (plain.headers.default_response, plain.headers.set_response) == ((), ())
    assert "Strict-Transport-Security" in dict(secure.headers.set_response)
    assert settings.pools["shop_app_80"].sticky


def test_only_the_host_that_has_changed_is_translated_again(cluster: Cluster) -> None:
    cluster.ingress("a", "a.test/ b.test/")
    before = cluster.settings().listeners[0].routes
    cluster.ingress("c", "b.test/c")
    after = cluster.settings().listeners[0].routes
    assert (after[0] is before[0], after[-1] is before[-1]) == (True, False)


@pytest.mark.parametrize("seed", range(4))
def test_no_text_in_an_object_reaches_beyond_its_host(cluster: Cluster, seed: int) -> None:
    draw = random.Random(seed)
    pieces = [*"\"';{}$#\\\n%*/(|é\x85\0 ", "$1", "true", "cookie", "http://a", "${HOME}", "9" * 30]
    names = """affinity app-root auth-url auth-signin auth-response-headers backend-protocol
        cors-allow-origin enable-cors limit-rps load-balance permanent-redirect proxy-body-size
        proxy-read-timeout proxy-pass rewrite-target session-cookie-name session-cookie-max-age
        upstream-hash-by upstream-vhost use-regex whitelist-source-range"""

    def text() -> str:
        return "".join(draw.choices(pieces, k=draw.randint(1, 4)))

    cluster.ingress("sound", "sound.test/")
    for number in range(40):
        path = "".join(text().replace("=", "").split())
        cluster.ingress(
            f"i{number}",
            f"h{number}.test/{path}",
            {n: text() for n in draw.sample(names.split(), 3)},
        )
    table = cluster.table()
    assert [row for row in table if not row.startswith("h")] == ["sound.test shop_app_80"]
    assert [why for why in cluster.rejected.values() if "a bug" in why] == []


def test_force_ssl_redirect_needs_no_certificate_and_leaves_other_paths_alone(
    cluster: Cluster,
) -> None:
    cluster.ingress("login", "a.test/login=login", {"force-ssl-redirect": "true"})
    cluster.ingress("pages", "a.test/")
    assert cluster.table(0) == ["a.test/login https://{host}", "a.test shop_app_80"]
    assert cluster.table(1) == ["a.test/login shop_login_80", "a.test shop_app_80"]
    assert (cluster.notes, cluster.rejected) == ({}, {})


def test_a_host_asks_for_the_certificates_of_its_own_secret(cluster: Cluster) -> None:
    authority = Authority(cluster.folder)
    cluster.secret("ca", {"ca.crt": authority.ca.read_bytes(), "ca.crl": authority.revoking()})
    cluster.secret("other/ca", {"ca.crt": authority.ca.read_bytes()})
    says = {"auth-tls-secret": "shop/ca", "auth-tls-error-page": "https://help.test/"}
    cluster.ingress("a", "a.test/", says | {"auth-tls-match-cn": "CN=ann"})
    cluster.ingress("b", "b.test/")
    cluster.ingress("other/newer", "b.test/new", {"auth-tls-secret": "ca"})
    cluster.settings()
    asking, other = (cluster.routes.sites.hosts[host] for host in ("a.test", "b.test"))
    assert other.client_check is None
    assert "shop/b is older" in cluster.rejected["other/newer"]
    assert {path.suffix for path in asking.access_control_files} == {".ca", ".crl"}
    assert [r.redirect or r.refuse for r in asking.secure] == ["https://help.test/", 400, 403, None]
    assert dict(asking.secure[-1].headers.set_request)["ssl-client-verify"] == "{cert_verify}"


def test_only_the_first_of_many_missing_services_are_reported(cluster: Cluster) -> None:
    cluster.ingress("a", " ".join(f"a.test/{n}=s{n}" for n in range(FINDINGS_MAX + 1)))
    cluster.objects.services.clear()
    cluster.settings()
    assert cluster.notes["shop/a"].count("service s") == FINDINGS_MAX


@pytest.mark.parametrize(("blanks", "is_kept"), [(1, True), (1_000, False)])
def test_a_long_value_of_a_secret_is_not_kept_as_a_password(blanks: int, is_kept: bool) -> None:
    hashed = b"{SHA}" + base64.b64encode(bytes(20)) + b" " * blanks
    whole = {"metadata": {}, "data": {"ann": base64.b64encode(hashed).decode()}}
    assert ("users" in SECRETS.trim(whole)) == is_kept


@pytest.mark.parametrize("says", [NAMED_COOKIE, {"upstream-hash-by": "$remote_addr"}])
def test_an_object_keeps_its_pool_in_the_file_next_to_a_sticky_one(cluster: Cluster, says) -> None:
    cluster.ingress("sticky", "a.test/", says)
    cluster.ingress("plain", "a.test/b")
    assert "a.test/b shop_app_80" not in cluster.table()
    cluster.translator.use_file_pools(frozenset([PoolName("shop_app_80")]))
    assert "a.test/b shop_app_80" in cluster.table()
    assert "follows no other" in cluster.notes["shop/plain"]


@pytest.mark.parametrize(
    ("value", "option", "drops"),
    [
        ("", "", True),
        ("false", "", True),
        ("true", "", False),
        ("true", "drop_underscore_headers = true", True),
        ("", "drop_underscore_headers = false", False),
    ],
)
def test_listeners_drop_headers_with_underscores_unless_they_are_enabled(
    cluster: Cluster, value: str, option: str, *, drops: bool
) -> None:
    config = ControllerConfig.from_data({"enable-underscores-in-headers": value})
    cluster.translator.use_config(config)
    assert cluster.settings(option).listeners[0].drop_underscore_headers == drops
    assert not config.notes
