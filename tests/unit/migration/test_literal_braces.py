"""A text such as `{client}` in another proxy's file does not become a placeholder."""

import pytest

from tests.unit.migration.importing import HAPROXY, imported, listener_of, whole_listener

NGINX = "server { listen 80; location / { proxy_pass http://10.0.0.1; } %s }"
PASS = "proxy_pass http://10.0.0.1;"
LOGIN = (
    "location /a { auth_request /auth; proxy_pass http://10.0.0.1; %s } "
    "location = /auth { internal; proxy_pass http://10.0.0.2; }"
)


@pytest.mark.parametrize(
    ("text", "literal"),
    [
        (HAPROXY % "http-request set-header X-A {client}", "{client}"),
        (HAPROXY % "http-request add-header X-A %[src]-{user}", "{user}"),
        (HAPROXY % "http-request set-header X-A {cert_subject} if { path /a }", "{cert_subject}"),
        (HAPROXY % "http-request set-header X-Forwarded-For {client}", "{client}"),
        (HAPROXY % "http-response set-header X-A {host} if { status 200 }", "{host}"),
        (HAPROXY % r"rspadd X-A:\ {request_id}", "{request_id}"),
        (HAPROXY % "redirect location /a{query} if { path /b }", "{query}"),
        (HAPROXY % r"http-request replace-path ^/a/(.*) /b/{1}/\1", "/b/{1}"),
        (NGINX % f'location /a {{ proxy_set_header X-A "{{client}}"; {PASS} }}', "{client}"),
        (NGINX % f'location /a {{ set $a "{{user}}"; proxy_set_header X-A $a; {PASS} }}', "{user}"),
        (NGINX % f'location /a {{ rewrite ^/a/(.*) "/b/{{1}}" break; {PASS} }}', "/b/{1}"),
        (NGINX % 'location /a/ { proxy_pass "http://10.0.0.1/b/{1}/"; }', "/b/{1}"),
        (NGINX % (LOGIN % 'error_page 401 "/{url}";'), "{url}"),
        (NGINX % (LOGIN % "").replace("http://10.0.0.2", '"http://10.0.0.2/{url}"'), "{url}"),
    ],
)  # fmt: skip
def test_a_line_with_the_text_of_a_placeholder_is_left_out_with_a_note(
    text: str, literal: str
) -> None:
    found = imported(text)
    assert literal not in str(listener_of(found))
    assert found.notes


def test_other_braces_stay_in_a_header() -> None:
    found = imported(HAPROXY % """http-request set-header X-A '{"client":"%[src]"}'""")
    assert whole_listener(found)["headers"] == {"set_request": {"X-A": '{"client":"{client}"}'}}


def test_braces_in_the_name_of_a_file_are_escaped() -> None:
    found = imported(NGINX % 'location = /a { alias "/var/www/{1}"; }')
    assert whole_listener(found)["routes"][0]["rewrite"] == "/%7B1%7D"
