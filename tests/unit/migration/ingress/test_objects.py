"""What an Ingress with several objects becomes: whom a route asks for a login, and where."""

import re
import tomllib
from pathlib import Path

import pytest

from meshlb.config import parse
from meshlb.config.schema import RouteSettings
from meshlb.kubernetes.translation.annotations import PREFIXES
from tests.fakes.passwords import HASH_BY_TOOL
from tests.unit.migration.importing import http_answer, imported, served

INGRESS = """
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: app
  annotations: {{ {annotations} }}
spec:
  rules:
  - host: app.example
    http:
      paths:
      - path: /
        pathType: Prefix
        backend: {{ service: {{ name: app, port: {{ number: 80 }} }} }}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {{ name: login }}
spec:
  rules:
  - host: app.example
    http:
      paths:
      - path: /oauth2
        pathType: Prefix
        backend: {{ service: {{ name: login, port: {{ number: 4180 }} }} }}
"""


def annotated(folder: Path, **annotations: str) -> tuple[list[str], RouteSettings]:
    """The notes, and the route of the application."""
    named = ", ".join(
        f'nginx.ingress.kubernetes.io/{name.replace("_", "-")}: "{value}"'
        for name, value in annotations.items()
    )
    text = INGRESS.format(annotations=named)
    converted = imported(text, folder)
    routes = parse(converted.text, directory=folder).listeners[0].routes
    return list(converted.notes.lines()), next(each for each in routes if each.path is None)


@pytest.mark.parametrize(
    ("url", "pool", "host"),
    [
        ("https://$host/oauth2/auth", "login", None),
        ("http://sso.example/oauth2/auth", "sso-example-80", "sso.example"),
    ],
)
def test_a_service_is_found_at_the_same_site_or_elsewhere(
    tmp_path: Path, url: str, pool: str, host: str | None
) -> None:
    notes, route = annotated(
        tmp_path,
        auth_url=url,
        auth_signin="https://$host/oauth2/start",
        auth_response_headers="X-User, X-Email",
    )
    assert notes == []
    auth = route.auth
    assert auth is not None
    assert (auth.pool, auth.path, auth.host) == (pool, "/oauth2/auth", host)
    assert auth.fields == ("X-User", "X-Email")
    assert auth.sign_in == "https://{host}/oauth2/start?rd={url}"


def test_a_secret_with_users_is_a_file_without_which_the_route_is_closed(tmp_path: Path) -> None:
    asked = {"auth_type": "basic", "auth_secret": "prod/staff", "auth_realm": "Staff"}
    (note,), route = annotated(tmp_path, **asked)
    assert route.refuse == 503
    assert "so everybody gets 503" in note
    (tmp_path / "staff").mkdir()
    (tmp_path / "staff" / "auth").write_text(f"ali:{HASH_BY_TOOL['htpasswd -m']}\n")
    notes, route = annotated(tmp_path, **asked)
    assert (notes, route.users_file) == ([], tmp_path / "staff" / "auth")
    assert route.realm == "Staff"


def test_digest_auth_is_closed(tmp_path: Path) -> None:
    (note,), _ = annotated(tmp_path, auth_type="digest", auth_secret="a")
    assert "CLOSED NOW: auth-type: digest" in note


def test_a_login_service_that_no_route_can_ask_closes_its_place(tmp_path: Path) -> None:
    """The application itself must not be taken for it."""
    (note,), route = annotated(tmp_path, auth_url="https://sso.example/verify?user=$cookie_user")
    assert "CLOSED NOW: auth-url: " in note
    assert route.auth is None


MIXED = """
kind: Ingress
metadata:
  name: api
  annotations: {nginx.ingress.kubernetes.io/rewrite-target: /$2}
spec:
  rules:
  - host: app.example
    http: {paths: [{path: /api(/|$)(.*), backend: {service: {name: api, port: {number: 80}}}}]}
---
kind: Ingress
metadata: {name: app}
spec:
  rules:
  - host: app.example
    http:
      paths:
      - {path: /shop/v2, pathType: Prefix, backend: {service: {name: v2, port: {number: 80}}}}
      - {path: /, pathType: Prefix, backend: {service: {name: app, port: {number: 80}}}}
      - {path: /shop, pathType: Prefix, backend: {service: {name: shop, port: {number: 80}}}}
      - {path: /shop/v2, pathType: Prefix, backend: {service: {name: v3, port: {number: 80}}}}
"""


def test_among_regex_paths_the_longer_one_wins(tmp_path: Path) -> None:
    """So ingress-nginx has it, whichever Ingress they are from."""
    converted = imported(MIXED, tmp_path)
    listener = served(converted, tmp_path)
    paths = ("/x", "/api/x", "/api/v2/x", "/apis", "/shop/v2/x", "/shop/x")
    answers = [http_answer(listener, "app.example", path) for path in paths]
    assert answers == ["app", "api:/x", "api:/v2/x", "app", "v2", "shop"]
    (note,) = converted.notes.lines()
    assert note.startswith("file:21: path /shop/v2: default/app already has this path")


@pytest.mark.parametrize(
    "snippet",
    [
        "location /etc { root /; }",
        "location /etc { root /; autoindex on; try_files $uri $uri/ /etc/hosts; }",
        "location /etc { proxy_pass http://127.0.0.1:7900; }",
        "location /etc { proxy_pass http://localhost:7900; }",
    ],
)
def test_a_snippet_cannot_expose_local_files_or_the_admin_port(
    tmp_path: Path, snippet: str
) -> None:
    asked = {"server_snippet": snippet}
    notes, _ = annotated(tmp_path, **asked)
    assert notes
    text = INGRESS.format(annotations=f"nginx.ingress.kubernetes.io/server-snippet: '{snippet}'")
    found = imported(text, tmp_path)
    settings = re.sub(r"(?m)^#.*", "", found.text)
    assert re.search("files = |fallback = |:7900", settings) is None


def test_clients_show_certificates_of_the_authority_in_a_secret(tmp_path: Path) -> None:
    annotations = "nginx.ingress.kubernetes.io/auth-tls-secret: default/office"
    text = INGRESS.format(annotations=annotations)
    text = text.replace("spec:", "spec:\n  tls: [{hosts: [app.example], secretName: app}]", 1)
    found = imported(text, tmp_path)
    assert f'client_ca = "{tmp_path}/office/ca.crt"' in found.text


def test_other_paths_of_a_host_with_client_certificates_go_to_no_broader_host(
    tmp_path: Path,
) -> None:
    text = INGRESS.format(annotations="nginx.ingress.kubernetes.io/auth-tls-secret: default/ca")
    first, second = text.replace("spec:", "spec:\n  tls: [{secretName: app}]").split("---")
    first = first.replace("path: /", "path: /api")
    second = second.replace("host: app.example", "host: '*.example'")
    found = imported(f"{first}---{second}", tmp_path)
    assert found.text.count("refuse = 404") == 2  # One for each listener.


@pytest.mark.parametrize(
    ("annotation", "line"), [("ssl-passthrough", '"0.0.0.0/0"'), ("canary", "refuse = 403")]
)
def test_an_internal_object_without_routes_of_its_own_is_closed(annotation: str, line: str) -> None:
    says = f"kubernetes.io/ingress.class: internal, nginx.ingress.kubernetes.io/{annotation}: true"
    found = imported(INGRESS.format(annotations=says).replace("/oauth2", "/"))
    assert re.search(rf"remove the next line.\n.*{line}", found.text)


OFFICE = "nginx.ingress.kubernetes.io/allowlist-source-range: 10.0.0.0/8"


def test_clients_of_a_proxy_that_terminates_tls_get_the_routes_behind_a_redirect() -> None:
    says = f"{OFFICE}, nginx.ingress.kubernetes.io/force-ssl-redirect: true"
    text = INGRESS.format(annotations=says).replace("path: /\n", "path: /admin\n")
    listener = served(imported(text.replace("/oauth2", "/")))
    assert http_answer(listener, "app.example", "/admin") == "https://app.example/admin"
    routes = [(route.path, route.refuse or route.pool) for route in listener.routes]
    assert routes == [("/admin", None), ("/admin", 403), ("/admin", "app"), (None, "login")]


def test_a_wildcard_with_tls_does_not_take_the_requests_of_a_host_without(tmp_path: Path) -> None:
    first, second = INGRESS.format(annotations=OFFICE).split("---")
    second = second.replace("app.example", "'*.example'")
    second = second.replace("spec:", "spec:\n  tls: [{secretName: app}]")
    found = imported(f"{first}---{second}", tmp_path)
    https_listener = found.text.partition('name = "https"')[2]
    assert 'host = "app.example", not_from' in https_listener


def test_the_older_object_gets_a_path_wherever_it_stands_in_the_file() -> None:
    text = INGRESS.format(annotations="").replace("/oauth2", "/")
    text = text.replace("  name: app\n", "  name: app\n  creationTimestamp: 2025-01-01T00:00:00Z\n")
    text = text.replace("name: login }", "name: login, creationTimestamp: '2020-01-01T00:00:00Z' }")
    assert http_answer(served(imported(text)), "app.example", "/") == "login"


@pytest.mark.parametrize(
    ("spec", "source"),
    [
        ("clusterIP: None", "srv:_web._tcp.app.default.svc.cluster.local"),
        ("type: ExternalName, externalName: b.example", "dns:b.example:80"),
    ],
)
def test_a_service_with_a_named_target_port_is_found_in_dns(spec: str, source: str) -> None:
    ports = "ports: [{name: web, port: 80, targetPort: http}]"
    service = f"---\n{{kind: Service, metadata: {{name: app}}, spec: {{{spec}, {ports}}}}}"
    found = imported(INGRESS.format(annotations="") + service)
    assert tomllib.loads(found.text)["pool"]["app"]["discover"] == source


@pytest.mark.parametrize(("value", "answer"), [("bot", "403"), ("''", "app")])
def test_user_agents_that_the_config_map_blocks_close_the_listener(value: str, answer: str) -> None:
    config_map = "---\nkind: ConfigMap\nmetadata: {name: nginx}\ndata: {block-user-agents: %s}"
    found = imported(INGRESS.format(annotations="") + config_map % value)
    assert http_answer(served(found), "app.example", "/") == answer


@pytest.mark.parametrize(
    ("label", "is_controller"),
    [
        ("helm.sh/chart: ingress-nginx-4.11.0", True),
        ("app.kubernetes.io/name: kubernetes-ingress", True),
        ("helm.sh/chart: shop-1.0.0, app.kubernetes.io/instance: ingress", False),
    ],
)
def test_the_objects_of_a_renamed_controller_are_found_by_their_labels(
    label: str, is_controller: bool
) -> None:
    metadata = f"metadata: {{name: edge-controller, labels: {{{label}}}}}"
    found = imported(
        INGRESS.format(annotations="")
        + f"---\nkind: ConfigMap\n{metadata}\ndata: {{whitelist-source-range: 10.0.0.0/8}}\n"
        + f"---\nkind: Service\n{metadata}\nspec: {{loadBalancerSourceRanges: [10.0.0.0/8]}}"
    )
    assert http_answer(served(found), "app.example", "/") == ("403" if is_controller else "app")
    assert any("loadBalancerSourceRanges" in note for note in found.notes.lines()) == is_controller


def test_annotations_that_are_merged_from_a_list_apply() -> None:
    overridden = OFFICE.replace("10.0.0.0/8", "192.0.2.0/24")
    found = imported(INGRESS.format(annotations=f"<<: [{{{OFFICE}}}, {{{overridden}}}]"))
    assert http_answer(served(found), "app.example", "/") == "403"


def test_tls_is_passed_through_to_the_service_of_the_root_path() -> None:
    text = INGRESS.format(annotations="nginx.ingress.kubernetes.io/ssl-passthrough: true")
    api = "      - {path: /api, backend: {service: {name: api, port: {number: 80}}}}\n"
    found = imported(text.replace("paths:\n", f"paths:\n{api}", 1))
    assert '{ names = ["app.example"], pool = "app" }' in found.text


@pytest.mark.parametrize(("annotations", "answer"), [(OFFICE, "404"), ("", "login")])
def test_in_nginx_a_default_backend_serves_only_the_hosts_of_its_rules(annotations, answer) -> None:
    default = "  defaultBackend: {service: {name: login, port: {number: 4180}}}\n"
    listener = served(imported(INGRESS.format(annotations=annotations) + default))
    assert http_answer(listener, "other.example", "/") == answer


@pytest.mark.parametrize(
    ("old", "new"), [("path: /\n", "path: /admin\n"), ("host: app.example", "host: ''")]
)
def test_tls_is_not_passed_through_without_a_host_and_a_root_path(old: str, new: str) -> None:
    says = f"{OFFICE}, nginx.ingress.kubernetes.io/ssl-passthrough: true"
    found = imported(INGRESS.format(annotations=says).replace(old, new))
    assert http_answer(served(found), "app.example", "/admin") == "403"
    assert "needs a host without `*`, and a Service at the path /" in "".join(found.notes.lines())


@pytest.mark.parametrize(("path", "is_lost"), [("/", True), ("/admin", False)])
def test_pods_that_expect_tls_at_a_wildcard_are_a_lost_route(path: str, is_lost: bool) -> None:
    text = INGRESS.format(annotations="nginx.ingress.kubernetes.io/ssl-passthrough: true")
    text = text.replace("host: app.example", "host: '*.example'")
    notes = "".join(imported(text.replace("path: /\n", f"path: {path}\n")).notes.lines())
    assert ("ROUTE LOST: ssl-passthrough" in notes) == is_lost


@pytest.mark.parametrize(("protocol", "is_lost"), [("HTTP", True), ("HTTPS", False)])
def test_plain_http_to_the_pods_of_another_objects_passthrough_is_a_lost_route(
    protocol: str, is_lost: bool
) -> None:
    first = INGRESS.partition("---")[0]
    other = first.replace("name: app\n", "name: api\n").replace("path: /\n", "path: /api\n")
    passing = first.format(annotations=f"{PREFIXES[0]}ssl-passthrough: true")
    other = other.format(annotations=f"{PREFIXES[0]}backend-protocol: {protocol}")
    notes = "".join(imported(f"{other}---{passing}").notes.lines())
    assert ("ROUTE LOST: service app" in notes) == is_lost


def test_tls_is_not_passed_through_to_a_canary() -> None:
    says = "nginx.ingress.kubernetes.io/ssl-passthrough: 'True'"
    primary, _ = INGRESS.format(annotations=says).split("---")
    canary, _ = INGRESS.format(annotations=f"{says}, {PREFIXES[0]}canary: true").split("---")
    found = imported(f"{canary.replace('name: app', 'name: new')}---{primary}")
    assert '{ names = ["app.example"], pool = "app" }' in found.text


@pytest.mark.parametrize(
    ("spec", "port"),
    [
        ("ports: [{port: 8000, targetPort: 80}]", 8000),
        ("ports: [{port: 8000, targetPort: 80}, {port: 80, targetPort: 90}]", 80),
        ("clusterIP: None, ports: [{port: 80}, {port: 80, targetPort: 90, protocol: UDP}]", 80),
    ],
)
def test_the_port_of_a_service_is_chosen_as_by_ingress_nginx(spec: str, port: int) -> None:
    service = f"---\n{{kind: Service, metadata: {{name: app}}, spec: {{{spec}}}}}"
    found = imported(INGRESS.format(annotations="") + service)
    assert tomllib.loads(found.text)["pool"]["app"]["discover"].endswith(f":{port}")


def test_a_request_that_skips_the_redirect_of_its_host_does_not_reach_the_wildcard() -> None:
    redirect = "nginx.ingress.kubernetes.io/permanent-redirect: http://app.example/new"
    own = INGRESS.format(annotations=redirect).partition("---")[0]
    wildcard = INGRESS.format(annotations="").partition("---")[2]
    found = imported(
        f"{own}---{wildcard.replace('app.example', repr('*.example'))}".replace("/oauth2", "/")
    )
    assert not found.notes
    answers = [http_answer(served(found), "app.example", path) for path in ("/", "/new")]
    assert answers == ["http://app.example/new", "404"]


def test_a_canary_that_is_left_out_gets_one_note_which_threatens_no_503() -> None:
    canary, _ = INGRESS.format(annotations=f"{PREFIXES[0]}canary: true").split("---")
    canary = canary.replace("name: app", "name: new").replace("path: /", "path: /new")
    found = imported(f"{INGRESS.format(annotations='')}---{canary}")
    (note,) = found.notes.lines()
    assert note.endswith("the canary is left out")
    assert http_answer(served(found), "app.example", "/new") == "app"


@pytest.mark.parametrize(("service", "is_passed"), [("new", False), ("app", True)])
def test_tls_is_not_passed_through_to_a_root_path_that_an_older_object_has(
    service: str, is_passed: bool
) -> None:
    newer, _ = INGRESS.format(annotations=f"{PREFIXES[0]}ssl-passthrough: true").split("---")
    newer = newer.replace("name: app\n", "name: new\n").replace("name: app,", f"name: {service},")
    found = imported(f"{INGRESS.format(annotations='')}---{newer}")
    assert ("sni = " in found.text) == is_passed
    assert ("default/app is older" in "".join(found.notes.lines())) != is_passed


@pytest.mark.parametrize(
    ("entry", "annotations", "answer", "advice"),
    [
        ("proxy-real-ip-cidr: 10.0.0.0/8", "", "app", "`trusted_proxies`"),
        ("proxy-real-ip-cidr: 10.0.0.0/8", OFFICE, "403", "`trusted_proxies`"),
        ("use-forwarded-headers: 'true'", OFFICE, "403", "`trusted_proxies`"),
        ("use-forwarded-headers: 'false'", OFFICE, "app", "does not read"),
        ("enable-real-ip: 'true'", "", "app", "`trusted_proxies`"),
        ("no-auth-locations: /health", "", "app", "does not read"),
        ("enable-auth-access-log: 'true'", "", "app", "does not read"),
        ("nginx-status-ipv4-whitelist: 10.0.0.0/8", "", "app", "does not read"),
    ],
)
def test_a_key_of_the_config_map_that_refuses_nobody_closes_only_address_lists(
    entry: str, annotations: str, answer: str, advice: str
) -> None:
    config_map = f"---\nkind: ConfigMap\nmetadata: {{name: nginx}}\ndata: {{{entry}}}"
    found = imported(INGRESS.format(annotations=annotations) + config_map)
    assert http_answer(served(found), "app.example", "/", b"10.0.0.1") == answer
    (note,) = found.notes.lines()
    assert advice in note
    assert served(found).client_header == ("X-Forwarded-For" if "trusted" in advice else None)


PASSTHROUGH = f"{OFFICE}, {PREFIXES[0]}ssl-passthrough: true"


def test_tls_is_not_passed_through_around_the_rules_of_a_wildcard_host() -> None:
    found = imported(INGRESS.format(annotations=PASSTHROUGH).replace("app.example", "'*.example'"))
    assert http_answer(served(found), "app.example", "/") == "403"


def test_the_paths_of_a_passed_through_ingress_do_not_go_to_another_one() -> None:
    path = "      - {path: /oauth2/admin, backend: {service: {name: app, port: {number: 80}}}}\n"
    text = INGRESS.format(annotations=PASSTHROUGH).replace("paths:\n", f"paths:\n{path}", 1)
    listener = parse(imported(text).text, directory=Path()).listeners[0]
    answers = [http_answer(listener, "app.example", each) for each in ("/oauth2/admin", "/oauth2")]
    assert answers == ["https://app.example/oauth2/admin", "login"]


def test_a_wildcard_path_behind_a_login_does_not_fail_the_import() -> None:
    text = INGRESS.format(annotations=f"{PREFIXES[0]}auth-url: 'http://login.test/'")
    text = text.replace("{ name: login }", f"{{ name: login, annotations: {{ {OFFICE} }} }}")
    found = imported(text.replace("/oauth2", "/api/*"))
    assert [http_answer(served(found), "app.example", p) for p in ("/api/a", "/")] == ["403", "app"]
    assert "ROUTE LOST: path /api/*" in "".join(found.notes.lines())
