import platform
import ssl

import pytest

from tests.unit.cli.conftest import Invoke


@pytest.mark.parametrize("words", ["help", "help drain", "help keys use", "help drill"])
def test_help_prints_the_same_as_its_option(invoke: Invoke, words: str) -> None:
    command, *names = words.split()
    result = invoke(command, *names)
    assert (result.exit_code, result.stdout) == (0, invoke(*names, f"--{command}").stdout)


def test_version_adds_python_and_openssl_to_the_line_of_its_option(invoke: Invoke) -> None:
    assert invoke("version").stdout.splitlines() == [
        invoke("--version").stdout.strip(),
        f"Python {platform.python_version()}, {ssl.OPENSSL_VERSION}",
    ]
