"""What `meshlb restore` does without a node."""

import base64
from pathlib import Path

import pytest
from click.testing import CliRunner

from meshlb.cli.backup.command import restore
from tests.fuzz.backups import KEY
from tests.peers.harness.ports import free_port


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("redis://:s3cret@127.0.0.1", "--password-file"),
        ("redis://127.0.0.1?password=s3cret", "expected redis://"),
        ("redis://127.0.0.1/16", "from 0 to 15"),
        ("http://127.0.0.1", "expected redis://"),
        ("redis://127.0.0.1", "needs --state"),
        ("saved", "the key that `meshlb backup` was given"),
        ("saved --state file", "need a redis:// URL"),
    ],
)
def test_wrong_usage_says_what_to_do_and_shows_no_password(words: str, said: str) -> None:
    # Without a port, a URL that is not refused would lead to the Redis of this machine.
    words = words.replace("127.0.0.1", f"127.0.0.1:{free_port()}")
    done = CliRunner().invoke(restore, words.split())
    assert (done.exit_code, said in done.output, "s3cret" in done.output) == (2, True, False)


def test_a_check_counts_what_a_file_holds(tmp_path: Path) -> None:
    (key := tmp_path / "key").write_bytes(base64.b64encode(KEY) + b"\n")
    sample = Path(__file__).with_name("format-1.backup").read_bytes()
    done = CliRunner().invoke(restore, ["-", "--check", "--key-file", str(key)], input=sample)
    assert done.output == "orders: 1 checked\npins: 1 checked\nvalues: 6 checked\n" + (
        "--init would not work without a backup that has the configuration\n"
    )
