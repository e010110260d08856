import pytest

from tests.unit.cli.conftest import Invoke


@pytest.mark.parametrize(
    ("name", "chapters"),
    [
        ("queue_timeout", ["### `queue_timeout`"]),
        ("listener.bind", ["### `bind`"]),
        ("listener[0].bind", ["### `bind`"]),
        ("pool.app.backend[12].weight", ["### `weight`"]),
        ("`timeouts.idle`", ["### `idle`"]),
        ("listener.headers.set_request", ["### `set_request`"]),
        ("listener.routes.headers.set_request", ["### `set_request`"]),
        ("listener.routes.also.path", ["### `path`"]),
        ("listener.limit", ["## `[listener.limit]`", "### `connections`", "### `per`"]),
        ("[[pool.app.backend]]", ["## `[[pool.NAME.backend]]`", "### `address`"]),
    ],
)
def test_an_option_is_explained(invoke: Invoke, name: str, chapters: list[str]) -> None:
    lines = invoke("options", name).stdout.splitlines()
    assert [line for line in lines if line in chapters] == chapters


def test_all_options_are_there_without_links_to_other_pages(invoke: Invoke) -> None:
    printed = invoke("options").stdout
    assert "## `[cluster.tls]`" in printed
    assert "](" not in printed


def test_an_unknown_option_is_named(invoke: Invoke) -> None:
    result = invoke("options", "nodes")
    assert result.exit_code == 2
    assert "there is no option nodes" in result.stderr
