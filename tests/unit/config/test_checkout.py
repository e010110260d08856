"""`meshlb check` on a file that is not in the folder of its node."""

from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from meshlb.cli.commands import main
from tests.unit.cli.setup.first_steps import INIT


def invoke(*words: str) -> Result:
    return CliRunner().invoke(main, words)


@pytest.mark.parametrize("address", ["10.0.0.1", "fd00::1"])
def test_a_copy_of_the_first_file_can_be_checked_elsewhere(tmp_path: Path, address: str):
    home, copy = tmp_path / "etc", tmp_path / "copy"
    invoke("init", "--tls", "--redis", "--folder", str(home), *INIT, "--address", address)
    good = (home / "node.toml").read_text()
    for text, code in ((good, 0), (good.replace('pool = "app"', 'pool = "ap"'), 2)):
        copy.write_text(text)
        assert invoke("check", str(copy)).exit_code == 2
        for option in (f"--folder={home}", "--checkout"):
            done = invoke("check", str(copy), option)
            assert done.exit_code == code, done.stderr
    good += '[[pool.local.backend]]\nname = "has-its-address-in-the-own-file"\n'
    copy.write_text(good.replace('pool = "app"', 'pool = "app"\ntls = { cert = "c", key = "k" }'))
    assert f"{tmp_path}/k, " in invoke("check", str(copy), "--checkout").stdout
    (tmp_path / "k").write_text("not a key")
    assert invoke("check", str(copy), "--checkout").exit_code == 2


def test_a_checkout_need_not_have_the_secrets_of_the_own_file(tmp_path: Path) -> None:
    config = tmp_path / "node.toml"
    config.write_text('node.own_file = "own.toml"\ncluster.name = "shop"\n')
    done = invoke("check", str(config), "--checkout")
    assert done.exit_code == 0, done.stderr
