"""Each test belongs to one tier, and CI runs all tiers."""

import os
import re
import shutil
import subprocess
import sys
from collections import Counter

import pytest

from tests.peers.harness.child import REPOSITORY
from tests.tiers import ENTRIES, OF_TEST_STANDARD, TIERS, enclosing, may_contain, tier_of


@pytest.mark.parametrize(
    ("node_id", "tier"),
    [
        ("tests/unit/core/test_new.py::test_it[a/b::c]", "sample"),
        ("tests/unit/net/test_new.py::TestClass::test_it", "standard"),
        ("tests/unit/cores/test_new.py::test_it", "standard"),
        ("tests/new_folder/test_new.py::test_it", "standard"),
        ("tests/sim/test_addresses.py::test_no_two_machines_have_an_address[0-None]", "sample"),
        ("tests/sim/test_addresses.py::test_no_two_machines_have_an_address[0-2]", "extended"),
    ],
)
def test_the_most_specific_entry_decides_the_tier(node_id: str, tier: str) -> None:
    assert tier_of(node_id) == tier


def test_a_run_imports_only_the_files_that_have_tests_of_its_tiers() -> None:
    assert not may_contain("tests/browser", {"sample"})
    assert not may_contain("tests/vectors", {"extended"})
    assert not may_contain("tests/peers/config/test_pushing.py", OF_TEST_STANDARD)
    assert may_contain("tests/peers/upgrade/test_handover.py", OF_TEST_STANDARD)


def test_no_entry_is_listed_twice() -> None:
    listed = Counter(entry for entries in ENTRIES.values() for entry in entries)
    assert [entry for entry, count in listed.items() if count > 1] == []


def test_each_entry_names_a_file_and_a_function_that_exist() -> None:
    gone = []
    for entry in TIERS:
        path, _, function = entry.partition("[")[0].partition("::")
        file = REPOSITORY / path
        if not file.exists() or (function and f"def {function}(" not in file.read_text()):
            gone.append(entry)
    assert gone == [], "correct these entries of tests/tiers.toml"


def test_the_sample_has_a_test_of_each_subject() -> None:
    folders = {
        file.relative_to(REPOSITORY).parts[:3]
        for file in REPOSITORY.glob("tests/unit/*/**/test_*.py")
    }
    missing = [path for path in sorted(map("/".join, folders)) if not may_contain(path, {"sample"})]
    assert missing == [], "add a quick file of each to `sample` in tests/tiers.toml"


def collected_by(*command: str) -> list[str]:
    """Return the tests that a command would run."""
    env = {k: v for k, v in os.environ.items() if not k.startswith(("MAKE", "MFLAGS"))}
    made = subprocess.run(
        command,
        cwd=REPOSITORY,
        env=env | {"PYTEST_ARGS": "", "PYTEST_ADDOPTS": "--collect-only -p no:cacheprovider"},
        capture_output=True,
        text=True,
    )
    assert made.returncode == 0, made.stdout[-4000:] + made.stderr
    return re.findall(r"^tests/\S+::.*", made.stdout, re.MULTILINE)


@pytest.mark.skipif(shutil.which("make") is None, reason="make is not installed")
def test_the_targets_of_ci_collect_each_test_once_and_each_entry_names_a_test() -> None:
    everything = collected_by(sys.executable, "-m", "pytest")
    in_ci = collected_by("make", "test-standard", "test-alone", "test-extended", "JOBS=0")
    # The name of a case may differ between processes, so the cases of each test are counted.
    expected, found = (
        Counter(each.partition("[")[0] for each in ids) for ids in (everything, in_ci)
    )
    assert expected - found == {}, "CI leaves these tests out"
    assert found - expected == {}, "CI runs these tests twice"
    names = {name for node_id in everything for name in enclosing(node_id)}
    assert TIERS.keys() - names == set(), "these entries of tests/tiers.toml name no test"
