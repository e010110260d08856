"""The native part of the data plane as others build it: without a compiler, and to find its faults.

The usual tests of the proxy run here once more: in plain Python, and under the sanitizers.
"""

import ctypes
import os
import subprocess
import sys
import sysconfig
import tomllib
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from meshlb.native import is_compiled
from tests.native.building import SUFFIX
from tests.own_network import machine_network
from tests.peers.harness.child import REPOSITORY
from tests.peers.harness.sanitizers import copy_source, run_folder, shared_build

PARTS = 6
"""Each run is split, because in one piece it would outlast all other tests."""

TESTS = [
    "tests/properties/test_fast_path.py",
    "tests/properties/test_fast_soap.py",
    "tests/fuzz/test_targets.py::test_a_target_finds_nothing_in_its_seeds_and_their_neighbours"
    "[fast_path]",
    "tests/fuzz/test_targets.py::test_a_target_finds_nothing_in_its_seeds_and_their_neighbours"
    "[fast_frames]",
    "tests/fuzz/test_targets.py::test_a_target_finds_nothing_in_its_seeds_and_their_neighbours"
    "[fast_http2]",
    "tests/unit/test_native.py",
    "tests/runtime/net/test_native_clients.py",
    "tests/runtime/proxy/decision_cache",
    "tests/runtime/proxy/fast_path",
    "tests/runtime/proxy/listeners/test_udp_plan.py",
]

PLUGINS = ["--disable-plugin-autoload", "-p", "trio", "-p", "no:cacheprovider"]
"""The other plugins would only make each part start more slowly."""

needs_compiled_part = pytest.mark.skipif(
    not is_compiled(), reason="there is no C compiler, or no Python.h"
)


@pytest.fixture
def copy(tmp_path: Path) -> Path:
    return copy_source(tmp_path)


def part_of(tests: list[str], part: int) -> list[str]:
    """Return one of `PARTS` shares of the tests, with files in place of folders."""
    found = []
    for name in tests:
        files = sorted((REPOSITORY / name).rglob("test_*.py"))
        found += [str(file.relative_to(REPOSITORY)) for file in files] or [name]
    return found[part::PARTS]


def passing(*tests: str, folder: Path, **variables: str) -> str:
    """Run the tests in a process of their own, expect them to pass, and return the report."""
    # Without `--basetemp`, pytest would end by deleting what other runs have left behind.
    with TemporaryDirectory() as temporary:
        tested = subprocess.run(
            [sys.executable, "-m", "pytest", "-rsfE", *PLUGINS, f"--basetemp={temporary}", *tests],
            cwd=folder,
            env={**os.environ, **variables},
            capture_output=True,
            text=True,
        )
    failures = tested.stdout.partition("short test summary")[0]  # The rest is mostly skips.
    assert tested.returncode == 0, failures[-5_000:] + tested.stderr[-5_000:]
    return tested.stdout


@needs_compiled_part
@pytest.mark.parametrize("part", range(PARTS))
def test_nothing_is_read_or_written_out_of_bounds(
    part: int, tmp_path_factory: pytest.TempPathFactory
) -> None:
    copy, variables = shared_build(run_folder(tmp_path_factory))
    assert " skipped" not in passing(*part_of(TESTS, part), folder=copy, **variables)


@needs_compiled_part
@pytest.mark.parametrize("part", range(PARTS))
def test_the_tests_of_the_proxy_pass_in_plain_python_too(part: int) -> None:
    passing(*part_of(["tests/runtime/proxy"], part), folder=REPOSITORY, MESHLB_NATIVE="0")


@machine_network()
def install(target: Path, *wanted: str, **variables: str) -> subprocess.CompletedProcess[str]:
    pip = [sys.executable, "-m", "pip", "install", "--disable-pip-version-check", "--no-deps"]
    environment = {key: value for key, value in os.environ.items() if key != "MESHLB_NATIVE"}
    installed = subprocess.run(
        [*pip, "--no-compile", "--target", target, *wanted],
        env={**environment, **variables},
        capture_output=True,
        text=True,
    )
    if "Could not find a version that satisfies the requirement" in installed.stderr:
        pytest.skip("setuptools is not to be had: pip reaches no package index")
    return installed


@pytest.fixture
def builder(copy: Path, tmp_path: Path) -> str:
    """A folder with the packages that pip would fetch again for each build."""
    needed = tomllib.loads((copy / "pyproject.toml").read_text())["build-system"]["requires"]
    assert install(tmp_path / "builder", *needed).returncode == 0
    return str(tmp_path / "builder")


@needs_compiled_part
def test_without_lto_the_module_is_built_and_exports_no_inner_function(
    copy: Path, tmp_path: Path, builder: str
) -> None:
    compiler = tmp_path / "cc"
    compiler.write_text('#!/bin/sh\ncase "$*" in *-flto*) exit 1;; esac\nexec cc "$@" -O0 -g0\n')
    compiler.chmod(0o755)
    apart = tmp_path / "installed"
    variables = {"CC": str(compiler), "PYTHONPATH": builder, "MESHLB_NATIVE": "1"}
    installed = install(apart, "--no-build-isolation", str(copy), **variables)
    assert installed.returncode == 0, installed.stderr
    (built,) = apart.rglob("*.so")
    library = ctypes.CDLL(str(built))
    assert hasattr(library, "PyInit__fast_path")
    assert not hasattr(library, "read_request")


def test_without_a_compiler_it_is_plain_python(copy: Path, tmp_path: Path, builder: str) -> None:
    source = ("--no-build-isolation", str(copy))
    build = partial(install, CC="/nowhere/cc", PYTHONPATH=builder)
    platform = f"{sysconfig.get_platform()}-{sys.implementation.cache_tag}"
    outdated = copy / f"build/lib.{platform}/meshlb/proxy/_fast_path{SUFFIX}"
    outdated.parent.mkdir(parents=True)
    outdated.touch()
    os.utime(outdated, (0, 0))
    apart = tmp_path / "installed"
    installed = build(apart, *source)
    assert installed.returncode == 0, installed.stderr
    assert not outdated.exists()
    said = subprocess.run(
        [sys.executable, "-P", "-m", "meshlb", "--version"],
        env={**os.environ, "PYTHONPATH": str(apart)},
        cwd=apart,
        capture_output=True,
        text=True,
        check=True,
    ).stdout
    assert said.startswith("meshlb, version ")
    assert "compiled" not in said
    assert build(tmp_path / "refused", *source, MESHLB_NATIVE="1").returncode != 0
