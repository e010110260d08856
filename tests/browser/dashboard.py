"""What an operator does and sees on the dashboard, for the tests in a browser."""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.browser.chromium import Browser, Page
from tests.peers.harness.mesh import Node

WIDTH, HEIGHT = 1366, 768

VISIBLE = "(document.body?.innerText ?? '')"
"""What somebody can read on the page."""


def shown(name: str) -> str:
    """Return an expression for the text of the element with this id."""
    return f"document.getElementById('{name}').textContent"


def give_token(page: Page, token: str) -> None:
    page.wait_for("document.getElementById('ask-token')?.hidden === false")
    page.evaluate("document.getElementById('token').value = ''")
    page.evaluate("document.getElementById('token').focus()")
    page.type_line(token)


@contextmanager
def on_a_laptop(node: Node, folder: Path) -> Iterator[Page]:
    with Browser(folder) as browser, browser.open(f"http://127.0.0.1:{node.admin_port}/") as page:
        size = {"width": WIDTH, "height": HEIGHT, "deviceScaleFactor": 1, "mobile": False}
        page.command("Emulation.setDeviceMetricsOverride", **size)
        page.wait_for("document.querySelector('#pools .up') !== null")
        yield page


def entry(text: str) -> str:
    """Return an expression for the entry of the list of findings that begins with `text`."""
    entries = "[...document.querySelectorAll('#trouble > li')]"
    return f"{entries}.find((each) => each.innerText.startsWith({json.dumps(text)}))"


def confirm(page: Page, button: str) -> str:
    """Click a button, confirm its question, and return that question."""
    page.click(page.wait_for(f"{button}?.id"))
    page.wait_for("document.getElementById('order').open")
    question = str(page.evaluate("document.getElementById('order-text').textContent"))
    page.click("order-yes")
    return question
