"""Which files of users are read, and which fields a login keeps from backends."""

from types import SimpleNamespace
from typing import Any

import pytest

from meshlb.config.schema import HeaderSettings, RouteSettings
from meshlb.errors import ConfigError
from meshlb.proxy.logins.login_settings import edits_with_login, users_of
from tests.fakes.passwords import HASH_BY_TOOL


def test_the_file_of_a_site_is_read_once_and_must_be_valid(tmp_path):
    file = tmp_path / "users"
    sites: Any = SimpleNamespace(non_simple={"a.test": SimpleNamespace(users_files=[file])})
    file.write_text(f"ali:{HASH_BY_TOOL['mkpasswd -m sha-512']}\n")
    users = users_of((), {}, sites)
    assert list(users[file].hashes) == ["ali"]
    file.unlink()
    assert users_of((), users, sites) == users
    with pytest.raises(ConfigError, match="users_file"):
        users_of((), {}, sites)


@pytest.mark.parametrize("pass_password", [False, True])
def test_edits_for_a_service_concern_addresses_and_a_hidden_password(tmp_path, pass_password):
    route = RouteSettings.model_construct(users_file=tmp_path, pass_password=pass_password)
    edits = edits_with_login(route, HeaderSettings(), is_service=True)
    assert edits.removes_field(b"x-real-ip")
    assert edits.removes_field(b"authorization") != pass_password
    assert not edits.removes_field(b"cookie")
