"""The fast path caches whether a request skips a redirect, by the facts that the action names."""

import pytest

from meshlb.proxy.actions.redirect import Redirect
from meshlb.proxy.plans.facts import Fact, Piece


@pytest.mark.parametrize(
    ("url", "depends_on_target"),
    [
        (b"https://{host}", False),
        (b"https://www.{host}:8443", False),
        (b"https://shop.example/", True),
        (b"/login", True),
        (b"/login?next=https://shop.example", True),
        (b"/out/https://shop.example", True),
        (b"https://a.example/login?next=https://b.example", True),
    ],
)
def test_the_loop_check_of_a_url_with_a_path_is_cached_by_target(url, depends_on_target):
    assert (Piece(Fact.TARGET) in Redirect(url, 302).skip_facts()) is depends_on_target
