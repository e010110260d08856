"""The load-balancer cookie in a real browser, where pages of another site send it somewhere."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.browser.chromium import Browser, Page
from tests.peers.harness import backends
from tests.peers.harness.backends import python_backend
from tests.peers.harness.child import wait_until
from tests.peers.harness.mesh import COOKIE, Mesh, Node, Plan, new_secret

NAME_OF_BACKEND = "document.readyState === 'complete' && document.body.textContent.trim()"

POST_BACK = """
const form = document.createElement("form");
form.method = "post";
form.action = "http://127.0.0.1:{port}/";
document.body.append(form);
form.submit();
"""


@pytest.fixture
def rule() -> str:
    return COOKIE


@pytest.fixture
def node(tmp_path: Path, rule: str) -> Iterator[Node]:
    origins = [python_backend("plain", name, tmp_path) for name in ("s1", "s2", "s3")]
    backends.start(origins)
    mesh = Mesh(tmp_path, Plan(backends=origins, sticky=[rule], secret=new_secret()), size=1)
    mesh.start()
    yield mesh.nodes[0]
    for child in (*mesh.nodes, *origins):
        child.kill()


def is_at(page: Page, host: str) -> bool:
    """While one page gives way to another, the question itself may fail."""
    try:
        return bool(page.evaluate("location.hostname") == host)
    except AssertionError:
        return False


def test_a_login_that_ends_with_a_form_from_another_site_stays_at_its_backend(
    node: Node, tmp_path: Path
) -> None:
    """As SAML's HTTP-POST binding and `form_post` of OpenID Connect have it."""
    site, other = f"http://127.0.0.1:{node.port}/", f"http://localhost:{node.port}/"
    with Browser(tmp_path) as browser:
        with browser.open(site) as page:
            backend = page.wait_for(NAME_OF_BACKEND)
        with browser.open(other) as page:
            assert page.wait_for(NAME_OF_BACKEND) != backend
            page.evaluate(POST_BACK.format(port=node.port))
            wait_until(lambda: is_at(page, "127.0.0.1"), "the form has been sent")
            assert page.wait_for(NAME_OF_BACKEND) == backend
        with browser.open(site) as page:
            assert page.wait_for(NAME_OF_BACKEND) == backend


@pytest.mark.parametrize("rule", ['{ by = "cookie", same_site = "lax" }'], ids=["lax"])
def test_a_form_that_comes_without_the_cookie_does_not_replace_it(
    node: Node, tmp_path: Path
) -> None:
    """Chromium treats the default cookie as `Lax` too, once it is two minutes old."""
    site, other = f"http://127.0.0.1:{node.port}/", f"http://localhost:{node.port}/"
    with Browser(tmp_path) as browser:
        with browser.open(site) as page:
            backend = page.wait_for(NAME_OF_BACKEND)
        with browser.open(other) as page:
            page.wait_for(NAME_OF_BACKEND)
            page.evaluate(POST_BACK.format(port=node.port))
            wait_until(lambda: is_at(page, "127.0.0.1"), "the form has been sent")
            page.wait_for(NAME_OF_BACKEND)
        with browser.open(site) as page:
            assert page.wait_for(NAME_OF_BACKEND) == backend
