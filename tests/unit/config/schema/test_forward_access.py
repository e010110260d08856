"""Faults in the `access` of a forward proxy."""

import pytest

from meshlb.config.loader import parse
from meshlb.errors import ConfigError


@pytest.mark.parametrize(
    ("rule", "fault"),
    [
        ("from = ['::1']", r"access\[0\]: expected either `allow` or `deny`"),
        ("from = [], allow = ['a:1']", "from: expected at least one entry"),
        ("unless = [{ users = ['a'] }], allow = ['a:1']", "users: requires `users_file`"),
        ("deny = ['a:1'], private = true", "private: requires `allow`"),
        ("deny = ['a:2-1']", "expected a host and a port"),
    ],
)
def test_a_rule_that_may_be_misread_is_an_error(tmp_path, rule, fault):
    listener = "[[listener]]\nname = 'a'\nbind = '127.0.0.1:1'\nprotocol = 'forward'\n"
    with pytest.raises(ConfigError, match=fault):
        parse(f"{listener}access = [{{ {rule} }}]", directory=tmp_path)
