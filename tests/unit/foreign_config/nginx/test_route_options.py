"""The options that routes and pools get from the locations of nginx."""

from tests.unit.migration.importing import imported


def test_locations_that_share_a_pool_get_the_longest_connect_timeout() -> None:
    locations = "".join(
        f"location /{n}/ {{ proxy_connect_timeout {n}; proxy_pass http://10.0.0.1; }}"
        for n in (1, 9, 2)
    )
    assert 'connect_timeout = "9s"' in imported(f"server {{ listen 80; {locations} }}").text
