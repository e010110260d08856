import pytest

from tests.unit.cli.conftest import Invoke


@pytest.mark.parametrize("words", ["help", "help drain", "help keys use", "help drill", "version"])
def test_help_and_version_print_the_same_as_their_options(invoke: Invoke, words: str) -> None:
    command, *names = words.split()
    result = invoke(command, *names)
    assert (result.exit_code, result.stdout) == (0, invoke(*names, f"--{command}").stdout)
