"""`meshlb make-ca`, and the tables that use its files."""

import pytest

from meshlb.cli.exit_codes import NodeRefusedError
from meshlb.config import load
from meshlb.config.certificates.register import all_expiring_files
from meshlb.errors import ConfigError
from tests.fakes.certificates import Authority
from tests.unit.cli.setup.first_steps import NODE, made_files


def test_the_key_is_private_and_is_never_replaced(tmp_path):
    made = made_files(tmp_path)
    assert [name for name in made if b"PRIVATE KEY" in made[name]] == ["issuer.pem"]
    assert (tmp_path / "issuer.pem").stat().st_mode & 0o007 == 0
    assert made_files(tmp_path) == made
    (tmp_path / "ca.pem").unlink()
    assert made_files(tmp_path) == made


@pytest.mark.parametrize("name", ["ca.pem", "issuer.pem"])
def test_another_file_with_one_of_the_names_is_left_alone(tmp_path, name):
    (tmp_path / name).write_text("something else")
    with pytest.raises(NodeRefusedError, match="nothing was written"):
        made_files(tmp_path)
    assert [each.read_text() for each in tmp_path.iterdir()] == ["something else"]


@pytest.mark.parametrize(
    ("options", "fault"),
    [
        ("", "expected either"),
        ('issuer_file = "issuer.pem", cert = "own.pem", key = "own.key"', "expected either"),
        ('cert = "own.pem"', "required together"),
        ('cert = "own.pem", key = "own.key", names = ["lb"]', "requires `issuer_file`"),
        ('issuer_file = "ca.pem"', "private key"),
        ('issuer_file = "both.pem"', "expected a CA certificate"),
        ('issuer_file = "issuer.pem", client_verify = "required"', "requires `client_ca`"),
    ],
)
def test_a_table_that_cannot_work_is_refused(tmp_path, options, fault):
    made_files(tmp_path)
    own = Authority(tmp_path).sign("own")
    (tmp_path / "both.pem").write_bytes(own.cert.read_bytes() + own.key.read_bytes())
    (tmp_path / "node.toml").write_text(f"{NODE}admin.tls = {{ {options} }}")
    with pytest.raises(ConfigError) as refusal:
        load(tmp_path / "node.toml")
    assert [fault in each for each in refusal.value.faults] == [True], refusal.value.faults


@pytest.mark.parametrize(
    "options", ['issuer_file = "issuer.pem"', 'cert = "own.pem", key = "own.key"']
)
def test_the_dates_of_the_certificate_are_watched(tmp_path, options):
    made_files(tmp_path)
    Authority(tmp_path).sign("own")
    (tmp_path / "node.toml").write_text(f"{NODE}admin.tls = {{ {options} }}")
    (file,) = all_expiring_files(load(tmp_path / "node.toml"))
    assert file.read()
