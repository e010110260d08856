"""What becomes of each directive of nginx' manual: carried over, named, or rightly passed over.

The names are those of the http modules, without the families for FastCGI, SCGI, uWSGI and
memcached, before whose applications a web server has to stay.
"""

import pytest

from meshlb.migration.draft import IDLE_S_MAX
from tests.unit.migration.importing import imported, served

CLOSED_NOW = """
    auth_basic auth_jwt auth_jwt_require auth_request auth_require deny js_access
"""
NOTED = """
    add_after_body add_before_body add_trailer auth_jwt_header_set charset early_hints error_page
    expires image_filter internal_redirect js_body_filter js_header_filter
    limit_conn limit_rate limit_req mirror proxy_bind proxy_cache proxy_cookie_domain
    proxy_cookie_flags proxy_cookie_path proxy_limit_rate proxy_method proxy_redirect
    proxy_set_body proxy_store rewrite slice split_clients
    ssi sub_filter tunnel_pass userid xslt_stylesheet access_log types resolver dav_methods
    proxy_intercept_errors proxy_next_upstream
    send_timeout try_files http2 real_ip_header
"""
SILENT = """
    add_trailer_inherit addition_types alias allow auth_basic_user_file
    auth_jwt_claim_set auth_request_set autoindex charset_map client_body_buffer_size
    client_header_buffer_size directio geo geoip_city grpc_allow_upstream gunzip_buffers
    gzip_buffers http2_body_preread_size http3_hq image_filter_buffer index js_content
    keepalive_disable limit_conn_dry_run limit_except
    limit_req_dry_run lingering_close map map_hash_bucket_size open_file_cache
    proxy_buffering proxy_request_buffering
    proxy_allow_upstream quic_active_connection_id_limit referer_hash_bucket_size
    root satisfy secure_link_md5 server_tokens set
    ssi_last_modified ssl_buffer_size sub_filter_last_modified subrequest_output_buffer_size
    tunnel_allow_upstream types_hash_bucket_size userid_domain
    variables_hash_bucket_size xslt_last_modified
"""
"""One of each family: carried over, of no concern to users, or more about another one."""

ARGUMENTS = {
    "rewrite": "( /",
    "satisfy": "all",
    "proxy_connect_timeout": "5s",
    "proxy_timeout": "1m",
}
BLOCKS = ("geo", "if", "limit_except", "map", "num_map", "split_clients", "types")
SERVER = "server { listen 80; location / { %s proxy_pass http://10.0.0.1; } }"
TELLS_HOST = SERVER.replace("%s", "%s proxy_set_header Host $host;")


@pytest.mark.parametrize("kind", ["closed", "noted", "silent"])
def test_each_directive_is_closed_noted_or_silent_as_listed(kind: str) -> None:
    names = {"closed": CLOSED_NOW, "noted": NOTED, "silent": SILENT}[kind].split()
    for name in names:
        line = f"{name} on {{ }}" if name in BLOCKS else f"{name} {ARGUMENTS.get(name, 'on')};"
        notes = list(imported(SERVER % line).notes.lines())
        found = "silent" if not notes else "closed" if " CLOSED NOW: " in notes[0] else "noted"
        assert (name, found) == (name, kind), notes


def test_a_directive_that_nobody_knows_is_noted() -> None:
    (note,) = imported(SERVER % "frobnicate on;").notes.lines()
    assert note.startswith("file:1: CLOSED NOW: frobnicate on: has no counterpart in meshlb")


@pytest.mark.parametrize(
    "name", ["auth_basic", "auth_jwt", "auth_request", "modsecurity", "proxy_cache", "gzip"]
)
def test_a_directive_that_is_off_needs_no_note(name: str) -> None:
    assert not imported(SERVER % f"{name} off;").notes


PROTECTED = """
geo $inside { default 0; 10.0.0.0/8 1; }
map $remote_addr $known { default 0; 10.0.0.1 1; }
server {
    listen 80;
    root /srv;
    location / { proxy_pass http://10.0.0.1; }
    %s
}
"""


@pytest.mark.parametrize(
    "line",
    [
        "location /a { try_files $uri @b; } location @b { deny unix:; proxy_pass http://b; }",
        "location /a { error_page 404 = @b; } location @b { auth_basic x; proxy_pass http://b; }",
        "if ($http_x_token != $secret) { return 302 https://login.example/; }",
        "location /a { if ($known = 0) { rewrite ^ /login last; } proxy_pass http://b; }",
        "location /a { if ($remote_addr != ::1) { proxy_pass http://c; } proxy_pass http://b; }",
        "location /a { if ($cookie_session = 'A') { return 302 /login; } proxy_pass http://b; }",
        "location ~ (?<!index)\\.php$ { deny all; }",
        "location ~ /private(?=[0-9]) { internal; }",
        "location /a { auth_basic $realm; proxy_pass http://b; }",
        "location /a { location /a/b { auth_request /c$x; proxy_pass http://b; } }",
    ],
)
def test_an_untranslatable_restriction_is_closed(line: str) -> None:
    assert [note for note in imported(PROTECTED % line).notes.lines() if " CLOSED NOW: " in note]


@pytest.mark.parametrize(
    ("line", "options"),
    [
        ("return 301 https://new.example/;", {"redirect": "https://new.example/"}),
        ("return 301 https://new.example;", {"redirect": "https://new.example/"}),
        ("return 301 https://new.example$request_uri;", {"redirect": "https://new.example"}),
        ("return 301 /new$is_args$args;", {"redirect": "/new{query}"}),
        ("return 301 https://$host/new;", {"redirect": "https://{host}/new"}),
        ("return 301 /new?a&$args;", {"redirect": "/new?a{query}"}),
        ("rewrite ^/a$ /new permanent;", {"redirect": "/new{query}"}),
        ("rewrite ^ https://b.example$request_uri? permanent;", {"redirect": "https://b.example"}),
    ],
)
def test_a_redirection_keeps_the_path_only_where_it_did(line: str, options: dict[str, str]) -> None:
    found = imported(SERVER.replace("/ {", "= /a {") % "" + f"server {{ server_name b; {line} }}")
    assert not found.notes
    assert f'redirect = "{options["redirect"]}"' in found.text


def test_a_rewrite_to_a_redirect_keeps_its_groups_and_a_named_one_is_noted() -> None:
    line = "rewrite ^/docs/(.*)$ https://docs.example/$1 permanent;"
    found = imported(SERVER.replace("location", f"{line} location") % "")
    assert 'path_regex = "^/docs/(.*)$", redirect = "https://docs.example/{1}{query}"' in found.text
    assert not found.notes
    line = line.replace("$1", "$page").replace("(.*)", "(?<page>.*)")
    (note,) = imported(SERVER.replace("location", f"{line} location") % "").notes.lines()
    assert "a route can redirect to one address" in note


@pytest.mark.parametrize(
    ("line", "written"),
    [
        ("add_header Vary Origin always;", 'add_response = { Vary = "Origin" }'),
        ("add_header Vary A always; add_header Vary B always;", 'add_response = { Vary = "A, B" }'),
        (
            "add_header Cache-Control max-age=60;",
            'add_on_status = { "200 201 204 206 301 302 303 304 307 308" = '
            '{ Cache-Control = "max-age=60" } }',
        ),
        ("add_header Cache-Control max-age=60 always;", 'add_response = { Cache-Control = "max'),
        ("more_set_headers 'X-A: b';", 'set_response = { X-A = "b" }'),
        (
            "proxy_set_header X-Forwarded-Proto https;",
            'set_request = { X-Forwarded-Proto = "https" }',
        ),
        ("proxy_set_header X-Scheme $scheme;", 'set_request = { X-Scheme = "http" }'),
        ("proxy_set_header X-User $remote_user;", 'remove_request = ["X-User"]'),
        ("proxy_set_header X-Site $site; set $site shop;", 'set_request = { X-Site = "shop" }'),
    ],
)
def test_header_fields_are_those_of_nginx(line: str, written: str) -> None:
    assert written in imported(TELLS_HOST % line).text


@pytest.mark.parametrize(
    ("line", "written", "notes"),
    [
        ("", 'strip_prefix = "/wiki", map_locations = "own" }', 0),
        ("proxy_cookie_path off;", 'strip_prefix = "/wiki", map_locations = "own" }', 0),
        ("proxy_cookie_path / /wiki/;", 'map_locations = "own", map_cookies = true }', 0),
        ("proxy_cookie_path /a /b;", 'strip_prefix = "/wiki", map_locations = "own" }', 1),
        ("proxy_redirect off;", 'strip_prefix = "/wiki", map_locations = false }', 0),
    ],
)
def test_cookies_are_for_the_prefix_where_nginx_put_them_there(line, written, notes) -> None:
    line += " proxy_set_header Host $host;"
    wiki = f"location /wiki/ {{ proxy_pass http://wiki:80/; {line} }} location"
    found = imported(SERVER.replace("location", wiki) % "")
    assert written in found.text.replace(', max_body = "1MiB"', "")
    assert len(found.notes) == notes


@pytest.mark.parametrize(
    ("line", "instead"),
    [
        ("proxy_set_header X-User $remote_user;", "applications do not get this header"),
        ("proxy_set_header X-Forwarded-Proto $http_x_forwarded_proto;", "`trusted_proxies`"),
        ("proxy_set_header X-Forwarded-Proto $mapped;", "`trusted_proxies`"),
    ],
)
def test_an_unsupported_header_value_is_noted_with_a_hint(line: str, instead: str) -> None:
    (note,) = imported(SERVER % line).notes.lines()
    assert instead in note


def test_backends_are_verified_where_they_were() -> None:
    verified = "proxy_ssl_verify on; proxy_ssl_name app.example; proxy_ssl_crl crl.pem;"
    found = imported((SERVER % verified).replace("http:", "https:"))
    assert 'tls = { server_name = "app.example" }' in found.text
    (note,) = found.notes.lines()
    assert "CLOSED NOW: proxy_ssl_crl" in note
    assert "verify = false" in imported((SERVER % "").replace("http:", "https:")).text


STREAM_CLOSED_NOW = "deny js_access js_preread"
STREAM_NOTED = """
    access_log health_check js_filter limit_conn mqtt_set_connect pass proxy_bind
    proxy_download_rate proxy_requests proxy_responses proxy_session_drop proxy_upload_rate return
    server_name js_periodic resolver
"""
STREAM_SILENT = """
    allow geoip_city geoip_country geoip_org js_context_reuse js_engine js_fetch_buffer_size
    js_fetch_timeout js_import js_include js_load_stream_native_module js_path
    js_preload_object js_set js_shared_dict_zone js_var keyval keyval_zone limit_conn_dry_run
    limit_conn_log_level limit_conn_zone log_format map map_hash_bucket_size map_hash_max_size match
    mqtt mqtt_buffers mqtt_preread mqtt_rewrite_buffer_size num_map open_log_file_cache
    preread_buffer_size preread_timeout proxy_bind_dynamic proxy_buffer_size proxy_connect_timeout
    proxy_half_close proxy_next_upstream proxy_next_upstream_timeout
    proxy_protocol proxy_protocol_timeout proxy_socket_keepalive proxy_socket_rcvbuf
    proxy_socket_sndbuf proxy_ssl_name proxy_timeout
    resolver_timeout server_names_hash_bucket_size set set_real_ip_from
    ssl_crl ssl_dhparam ssl_handshake_timeout ssl_preread ssl_protocols ssl_session_cache
    tcp_nodelay variables_hash_max_size zone_sync zone_sync_server
"""


@pytest.mark.parametrize("kind", ["closed", "noted", "silent"])
def test_each_stream_directive_is_closed_noted_or_silent_as_listed(kind: str) -> None:
    names = {"closed": STREAM_CLOSED_NOW, "noted": STREAM_NOTED, "silent": STREAM_SILENT}[
        kind
    ].split()
    for name in names:
        line = (
            f"{name} on {{ }}"
            if name in (*BLOCKS, "match")
            else f"{name} {ARGUMENTS.get(name, 'on')};"
        )
        server = f"server {{ listen 5432; {line} proxy_pass 10.0.0.1:5432; }}"
        notes = list(imported(f"stream {{ {server} }}").notes.lines())
        found = "silent" if not notes else "closed" if " CLOSED NOW: " in notes[0] else "noted"
        assert (name, found) == (name, kind), notes


def test_a_directive_that_nobody_knows_is_noted_within_stream_too() -> None:
    text = "stream { frobnicate on; server { listen 5432; proxy_pass 10.0.0.1:5432; } }"
    assert list(imported(text).notes.lines()) == [
        "file:1: CLOSED NOW: frobnicate on: has no counterpart in meshlb, and may have refused "
        "clients"
    ]


def test_pages_about_nginx_itself_are_those_of_the_admin_api() -> None:
    notes = imported(SERVER % "" + "server { listen 81; location /api { api; } }").notes.lines()
    assert any("api: the dashboard and the metrics" in note for note in notes)


def test_a_second_stream_server_on_one_address_is_noted() -> None:
    server = "server { listen 443; server_name %s; proxy_pass 10.0.0.1:1; }"
    found = imported(f"stream {{ {server % 'a'} {server % 'b'} }}")
    assert found.text.count("[[listener]]") == 1
    assert any(
        "listen 443: another `server` already listens" in note for note in found.notes.lines()
    )


def test_a_keepalive_timeout_of_a_week_is_shortened_with_a_note() -> None:
    found = imported(
        "http { server { listen 80; keepalive_timeout 7d;"
        " location / { proxy_pass http://127.0.0.1:81; } } }"
    )
    timeouts = served(found).timeouts
    assert timeouts.idle_s == IDLE_S_MAX
    assert timeouts.tunnel_idle_s < 7 * 86_400
    assert "keepalive_timeout" in " ".join(found.notes.lines())


def test_a_read_timeout_of_a_day_applies_in_full_only_to_tunnels() -> None:
    found = imported(
        "http { server { listen 80; proxy_read_timeout 1d;"
        " location / { proxy_pass http://127.0.0.1:81; } } }"
    )
    timeouts = served(found).timeouts
    assert (timeouts.idle_s, timeouts.tunnel_idle_s) == (IDLE_S_MAX, 86_400)
