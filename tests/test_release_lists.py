"""`meshlb upgrade --check-for` knows each option and each choice that an earlier release lacks."""

import json
from collections.abc import Callable, Mapping
from functools import cache

from meshlb.config.json_schema import render
from meshlb.config.releases import UNKNOWN_TO, VALUES_UNKNOWN_TO
from meshlb.version import NEXT_RELEASE
from tests.release_options import COMMAND, RECORDED, entries_in, read_recorded

SOURCE = "meshlb/config/releases.py"


@cache
def current_entries() -> set[str]:
    return entries_in(render())


def options_since(old: set[str]) -> set[str]:
    """Return the options that `old` lacks, without those within a table that it lacks."""
    added = {entry for entry in current_entries() - old if " = " not in entry}
    return {json.dumps(option) for option in added if option.rpartition(".")[0] not in added}


def choices_since(old: set[str]) -> set[str]:
    """Return the choices that `old` lacks although it has their options."""
    added = (entry.partition(" = ") for entry in current_entries() - old)
    return {f'("{option}", {value})' for option, _, value in added if value and option in old}


def edits(listed: Mapping[str, set[str]], since: Callable[[set[str]], set[str]]) -> str:
    """Return a line for each entry that has to be added to `listed` or removed from it."""
    releases_by_edit: dict[str, list[str]] = {}
    for release, old in read_recorded().items():
        expected, found = since(old), listed.get(release, set())
        for entry in sorted(expected ^ found):
            verb = "add" if entry in expected else "remove"
            releases_by_edit.setdefault(f"{verb} {entry}", []).append(release)
    return "\n".join(f"{edit} for {', '.join(each)}" for edit, each in releases_by_edit.items())


def test_each_option_that_a_release_lacks_is_listed() -> None:
    listed = {release: {*map(json.dumps, options)} for release, options in UNKNOWN_TO.items()}
    needed = edits(listed, options_since)
    assert not needed, f"in `UNKNOWN_TO` of {SOURCE}, {needed}"


def test_each_choice_that_a_release_refuses_is_listed() -> None:
    listed = {
        release: {f'("{option}", {json.dumps(value)})' for option, value in choices}
        for release, choices in VALUES_UNKNOWN_TO.items()
    }
    needed = edits(listed, choices_since)
    assert not needed, f"in `VALUES_UNKNOWN_TO` of {SOURCE}, {needed}"


def test_a_choice_is_reported_only_for_a_release_that_has_its_option() -> None:
    without_choice = current_entries() - {'pool.*.balance = "rendezvous"'}
    assert choices_since(without_choice) == {'("pool.*.balance", "rendezvous")'}
    assert choices_since(without_choice - {"pool.*.balance"}) == set()


def test_each_release_is_recorded() -> None:
    assert [*read_recorded()] == RECORDED, f"run `{COMMAND}`, and commit tests/release_options.txt"


def test_files_can_be_checked_for_each_release_and_a_release_can_check_them_for_itself() -> None:
    releases = RECORDED if "dev" in NEXT_RELEASE else [*RECORDED, NEXT_RELEASE]
    missing = [release for release in releases if release not in UNKNOWN_TO]
    assert not missing, f"add {missing} to `UNKNOWN_TO` in {SOURCE}"
