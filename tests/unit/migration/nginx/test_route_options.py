"""The options that routes and pools get from the locations of nginx."""

import pytest

from tests.unit.migration.importing import imported, listener_of


def test_locations_that_share_a_pool_get_the_longest_connect_timeout() -> None:
    locations = "".join(
        f"location /{n}/ {{ proxy_connect_timeout {n}; proxy_pass http://10.0.0.1; }}"
        for n in (1, 9, 2)
    )
    assert 'connect_timeout = "9s"' in imported(f"server {{ listen 80; {locations} }}").text


@pytest.mark.parametrize(
    ("header", "edits"),
    [
        ("Remote-Addr $remote_addr", {"set_request": {"Remote-Addr": "{client}"}}),
        ("Remote-User $remote_user", {"remove_request": ["Remote-User"]}),
        ("Https https", {"set_request": {"Https": "https"}}),
        ("X-Site ${host}-a", {"set_request": {"X-Site": "{host}-a"}}),
        ("X-Site 'a{client}'", {"remove_request": ["X-Site"]}),
        ("X-Id $http_x_id", None),
        ("Content-Type $content_type", None),
    ],
)
def test_clients_cannot_send_a_header_that_nginx_overwrote(header: str, edits: object) -> None:
    headers = f"proxy_set_header Host $host; proxy_set_header {header};"
    listener = listener_of(
        imported(f"server {{ {headers} location / {{ proxy_pass http://a; }} }}")
    )
    assert listener.get("routes", [listener])[0].get("headers", listener.get("headers")) == edits


def test_a_location_with_gzip_off_is_not_compressed() -> None:
    locations = (
        "location /a { gzip off; proxy_pass http://a; } location /b { proxy_pass http://a; }"
    )
    listener = listener_of(imported(f"server {{ gzip on; {locations} }}"))
    assert listener["compress"]
    assert [route.get("compress") for route in listener["routes"]] == [False, None]
