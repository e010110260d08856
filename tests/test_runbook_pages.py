"""Each block of the runbooks is typed by a job of tests/peers/runbooks, or listed with a reason."""

from collections import Counter
from pathlib import Path

import pytest

from meshlb.config import load
from tests.peers.runbooks.jobs import CHAINS, NOT_RUN
from tests.peers.runbooks.pages import missing_line, sections


def test_each_block_is_run_or_listed_with_a_reason() -> None:
    blocks = Counter((name, each.language) for name, found in sections().items() for each in found)
    run = {(job.section, "console") for chain in CHAINS for job in chain}
    assert run - blocks.keys() == set()
    assert {key: count for key, count in blocks.items() if key not in run} == {
        key: count for key, (count, _reason) in NOT_RUN.items()
    }, "give the section a job in tests/peers/runbooks/jobs.py"


def test_the_example_of_several_files_is_valid(tmp_path: Path) -> None:
    main, included = sections()["reloading: Several files"]
    (tmp_path / "conf.d").mkdir()
    (tmp_path / "conf.d/shop.toml").write_text(included.text)
    (tmp_path / "node.toml").write_text(main.text)
    assert list(load(tmp_path / "node.toml").pools) == ["shop"]


@pytest.mark.parametrize(
    ("shown", "missing"),
    [
        (["push 1: applied by lb-1, lb-2", "…", "run: … TOKEN"], None),
        (["push 1: refused by lb-1, lb-2"], "push 1: refused by lb-1, lb-2"),
        (["push 1: applied by lb-1"], "push 1: applied by lb-1"),
        (["run: …", "push …"], "push …"),
    ],
)
def test_shown_lines_must_be_printed_whole_and_in_order(shown: list[str], missing: str) -> None:
    values: dict[str, str] = {}
    output = "push 12: applied by lb-4, lb-7\n  run: meshlb join abc\n"
    assert missing_line(shown, output, values) == missing
    assert values == ({} if missing else {"TOKEN": "abc"})
