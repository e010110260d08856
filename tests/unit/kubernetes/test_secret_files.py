"""The files that are made from Secrets."""

import pytest

from meshlb.kubernetes.kinds import Name
from meshlb.kubernetes.secret_files import SecretFiles


@pytest.mark.parametrize("users", [{}, {"ali": ""}])
def test_a_map_of_users_needs_a_hash_in_each_key(tmp_path, users) -> None:
    with pytest.raises(ValueError, match="the hash of a password in each key"):
        SecretFiles(tmp_path).htpasswd_file(Name("shop", "users"), {"users": users}, is_map=True)
