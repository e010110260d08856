"""What a server of nginx does to requests that its locations hand on to each other."""

import pytest

from meshlb.migration.nginx.internal_redirects import INTERNAL_REDIRECTS_MAX
from tests.unit.migration.importing import http_answer, imported, served


@pytest.mark.parametrize("more", [0, 1])
def test_locations_hand_a_request_on_as_often_as_with_nginx(more: int) -> None:
    count = INTERNAL_REDIRECTS_MAX - 1 + more
    text = "location / { try_files $uri @0; }"
    text += "".join(
        f"location @{number} {{ try_files $uri @{number + 1}; }}" for number in range(count - 1)
    )
    text += f"location @{count - 1} {{ proxy_pass http://last; }}"
    text += "location /other { proxy_pass http://other; }"
    found = imported(f"server {{ {text} }}")
    assert ('pool = "last-80"' in found.text) == (not more)


def test_a_condition_on_the_host_is_for_those_of_its_server_alone() -> None:
    text = """
    server { server_name a.example b.example; location / { proxy_pass http://app; }
        if ($host = b.example) { return 410; } if ($host = c.example) { return 403; } }
    server { server_name c.example; location / { proxy_pass http://app; } }
    """
    listener = served(imported(text))
    hosts = ("a.example", "b.example", "c.example")
    assert [http_answer(listener, host, "/") for host in hosts] == ["app-80", "410", "app-80"]
