"""The locks of the packages, in `docker/locks`, agree with pyproject.toml and the tests' lock.

No index is asked: the installed libraries say which others they need.
"""

import re
import tomllib
from importlib.metadata import requires
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).parents[1]
LOCKS = ROOT / "docker" / "locks"
PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
PACKAGED_EXTRAS = ("compress", "import", "tracing")

ADVICE = "run `make lock`, or docker/locks/update to keep the other versions"

Platform = dict[str, str]
"""The values of environment markers, where they may differ from those of this machine."""


def entries(lock: Path) -> list[str]:
    """Return each requirement or option of a lock as one line."""
    lines = lock.read_text().replace("\\\n", "").splitlines()
    return [line for line in lines if line and not line.startswith("#")]


def applies(requirement: Requirement, platform: Platform, extra: str = "") -> bool:
    return requirement.marker is None or requirement.marker.evaluate({**platform, "extra": extra})


def locked_versions(lock: Path, platform: Platform) -> dict[str, str]:
    """Return the version of each library that a lock installs on a platform."""
    requirements = [Requirement(entry.partition(" --hash")[0]) for entry in entries(lock)]
    return {
        canonicalize_name(each.name): str(each.specifier).removeprefix("==")
        for each in requirements
        if applies(each, platform)
    }


def requirements_of_a_node(platform: Platform) -> set[Requirement]:
    """Return the requirements of a packaged node, and those of its libraries in turn."""
    declared = list(PYPROJECT["project"]["dependencies"])
    for extra in PACKAGED_EXTRAS:
        declared += PYPROJECT["project"]["optional-dependencies"][extra]
    pending = [each for each in map(Requirement, declared) if applies(each, platform)]
    found: set[Requirement] = set()
    while pending:
        requirement = pending.pop()
        if requirement in found:
            continue
        found.add(requirement)
        for indirect in map(Requirement, requires(requirement.name) or ()):
            if any(applies(indirect, platform, extra) for extra in ("", *requirement.extras)):
                pending.append(indirect)
    return found


def unsatisfied(requirements: set[Requirement], versions: dict[str, str]) -> list[str]:
    return sorted(
        str(each)
        for each in requirements
        if not each.specifier.contains(versions[canonicalize_name(each.name)], prereleases=True)
    )


@pytest.mark.parametrize("lock", sorted(LOCKS.glob("*.txt")), ids=lambda lock: lock.name)
def test_each_entry_has_one_version_and_hashes_and_none_names_an_index(lock: Path) -> None:
    pinned = re.compile(r"[\w-]+==[\w.]+( ; [^-]+)?( +--hash=sha256:[0-9a-f]{64})+")
    assert [entry for entry in entries(lock) if not pinned.fullmatch(entry)] == []
    assert "://" not in lock.read_text()


@pytest.mark.parametrize("machine", ["x86_64", "aarch64"])
def test_the_packages_get_exactly_what_a_node_needs(machine: str) -> None:
    platform = {"platform_machine": machine}
    needed = requirements_of_a_node(platform)
    versions = locked_versions(LOCKS / "requirements.txt", platform)
    assert versions.keys() == {canonicalize_name(each.name) for each in needed}, ADVICE
    assert unsatisfied(needed, versions) == [], ADVICE


def test_the_packages_get_the_versions_that_the_tests_run_with() -> None:
    packaged = locked_versions(LOCKS / "requirements.txt", {})
    tested = locked_versions(ROOT / "requirements-dev.lock", {})
    assert packaged == {name: tested.get(name) for name in packaged}, ADVICE


def test_the_build_gets_what_pyproject_asks_for() -> None:
    needed = set(map(Requirement, PYPROJECT["build-system"]["requires"]))
    versions = locked_versions(LOCKS / "build-requirements.txt", {})
    assert unsatisfied(needed, versions) == [], ADVICE
