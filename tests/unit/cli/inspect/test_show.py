from io import StringIO

import pytest
from rich.console import Console

from meshlb.cli import plain_text
from meshlb.cli.inspect import show
from meshlb.monitoring.decoded_views import decode
from meshlb.views import CountedNodesView, PinView, PoolView


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (0, "0 s"),
        (59.4, "59 s"),
        (60, "1 min"),
        (1_180, "19 min 40 s"),
        (5_400, "1 h 30 min"),
        (172_800, "2 d"),
        (176_461, "2 d 1 h"),
    ],
)
def test_a_duration_has_its_two_largest_units(seconds: float, text: str) -> None:
    assert plain_text.format_duration(seconds) == text


@pytest.mark.parametrize(
    ("seconds", "text"), [(0.2, "now"), (1.4, "now"), (1.6, "2 s ago"), (90, "1 min 30 s ago")]
)
def test_the_last_second_is_shown_as_now(seconds: float, text: str) -> None:
    assert show.format_ago(seconds) == text


@pytest.mark.parametrize(("count", "text"), [(0, "never"), (1, "once"), (2, "2 times")])
def test_a_count_is_shown_as_never_once_or_n_times(count: int, text: str) -> None:
    assert show.format_times(count) == text


def test_names_are_text_and_never_markup(capsys: pytest.CaptureFixture[str]) -> None:
    show.named_rows({"node": "[red]lb-1[/red]"})
    plain_text.print_line("[bold]x[/bold]")
    printed = capsys.readouterr().out
    assert "[red]lb-1[/red]" in printed
    assert "[bold]x[/bold]" in printed


def test_nothing_is_cut_in_a_pipe(capsys: pytest.CaptureFixture[str]) -> None:
    key = "0123456789abcdef" * 2
    pin = {
        "key": key,
        "pool": "p" * 40,
        "backend": "b" * 40,
        "by": "app-cookie",
        "rank": "provisional",
        "made_by": "n" * 20,
        "epoch": 1,
        "expires_in_s": 60,
    }
    show.pins([decode(PinView, pin)])
    (row,) = [line for line in capsys.readouterr().out.splitlines() if key in line]
    assert "n" * 20 in row
    assert "…" not in row


def test_a_limited_backend_shows_the_connections_of_all_nodes() -> None:
    backend = {"name": "s1", "state": "up", "address": "10.0.0.1:80", "weight": 1, "pins": 0}
    backend |= {"reason": ""}
    for waiting, shown in ((0, "30 of 30"), (1_007, "30 of 30, 1,007 waiting")):
        backend |= {"cluster": {"connections": 30, "waiting": waiting}}
        wide = Console(width=200, file=StringIO())
        wide.print(
            show.pool_table(
                decode(PoolView, {"name": "a", "backends": [backend], "max_connections": 30})
            )
        )
        assert isinstance(wide.file, StringIO)
        assert f" {shown} " in wide.file.getvalue()


def test_pools_say_whose_figures_they_show(capsys: pytest.CaptureFixture[str]) -> None:
    backend = {"name": "s1", "state": "up", "address": "a:80", "weight": 1, "pins": 5, "reason": ""}
    backend |= {"connections": 0, "cluster": {"connections": 37, "tunnels": 0, "waiting": 0}}
    nodes = {"this": "a", "counted": ["a", "b"], "missing": {}, "older": []}
    for differences, cells, note in (
        ({}, "37 0 5", "figures are of all 2 nodes, states as a sees them"),
        ({"missing": {"c": "it is dead"}}, "37+ 0+ 5", "+ c is not counted: it is dead"),
    ):
        show.pools(
            [decode(PoolView, {"name": "app", "backends": [backend]})],
            decode(CountedNodesView, nodes | differences),
        )
        printed = " ".join(capsys.readouterr().out.split())
        assert cells in printed
        assert note in printed


def test_nothing_is_cut_in_a_narrow_terminal() -> None:
    narrow = Console(width=60, file=StringIO())
    backend = {
        "name": "s1",
        "state": "maintenance",
        "address": "app-1.example.internal:9001",
        "weight": 1,
        "connections": 12,
        "pins": 34,
        "reason": "app-1.example.internal:9001: connection refused",
    }
    narrow.print(show.pool_table(decode(PoolView, {"name": "app", "backends": [backend]})))
    assert isinstance(narrow.file, StringIO)
    assert "…" not in narrow.file.getvalue()
