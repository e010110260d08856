"""What a new machine makes of the options that are true only of the inviting one."""

import tomllib
from pathlib import Path

import pytest

from meshlb.admin.commands.invitations import InvitationFiles
from meshlb.cli.setup.joining import _adapt_member_files
from meshlb.cli.setup.machine_options import warn_of_copied_options
from meshlb.cli.setup.renumbering import parse_pairs


def joined(own: str, *pairs: str) -> dict:
    """Return what 10.0.0.4 makes of the own file of 10.0.0.1."""
    common = b'node.own_file = "own.toml"\npool.app.backend = [{ name = "s1", address = "a:80" }]'
    content = {"node.toml": (0o640, common), "own.toml": (0o640, own.encode())}
    files = InvitationFiles("10.0.0.1", "node.toml", content)
    made = _adapt_member_files(
        files, "10.0.0.4", Path("/x"), is_first=False, changes=parse_pairs(pairs)
    )
    return tomllib.loads(made["own.toml"][1].decode())


@pytest.mark.parametrize(
    "own",
    [
        '[dns]\nbind = ["203.0.113.1:53"]\naddresses = [\n"203.0.113.1",\n"10.0.0.1"]',
        "dns = { bind = ['10.0.0.1:53'], addresses = ['203.0.113.1'] }",
    ],
)
def test_a_public_address_is_replaced_or_copied_with_a_warning(own: str, capsys):
    assert joined(own) == tomllib.loads(own.replace("0.0.1", "0.0.4"))
    assert "join TOKEN 203.0.113.1=NEW`" in capsys.readouterr().err
    expected = own.replace("113.1", "113.4").replace("0.0.1", "0.0.4")
    assert joined(own, "203.0.113.1=203.0.113.4") == tomllib.loads(expected)
    assert "203.0.113.1" in str(joined(own, "203.0.113.1=203.0.113.1"))
    assert not capsys.readouterr().err


@pytest.mark.parametrize(
    "own",
    [
        "[node]\nname = 'theirs'\n[[pool.app.backend]]\nname = 's1'\naddress = 'unix:/run/app'",
        'node.name = "theirs"\npool.app.backend = [{ name = "s1", address = "127.0.0.1:80" }]',
    ],
)
def test_a_members_name_and_its_way_to_a_local_backend_are_not_copied(own: str):
    made = joined(own)
    assert made["node"]["name"] != "theirs"
    assert made["pool"]["app"]["backend"] == [{"name": "s1"}]


def test_a_backend_that_only_the_own_file_has_keeps_its_address():
    own = """
    pool.app.backend = [{ name = "s1", address = "127.0.0.1:80" }]
    pool.local.backend = [{ name = "s1", address = "127.0.0.1:80" }]
    """
    assert joined(own)["pool"]["local"] == tomllib.loads(own)["pool"]["local"]


def test_the_warning_about_a_copied_option_shows_its_value(capsys):
    own = b'node.zone = "east"\nadmin.tls.names = ["lb-1.example"]'
    content = {"node.toml": (0o640, b'node.own_file = "own.toml"'), "own.toml": (0o640, own)}
    warn_of_copied_options(InvitationFiles("10.0.0.1", "node.toml", content), Path("/x"))
    printed = capsys.readouterr().err
    assert '`node.zone = "east"` is from 10.0.0.1; check it in own.toml' in printed
    assert '`admin.tls.names = ["lb-1.example"]` is from' in printed
