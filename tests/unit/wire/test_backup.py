"""The contents of keys in backups."""

import pytest

from meshlb.wire.backup import CLUSTER_CODEC, SavedCluster, pack_content, unpack_content
from meshlb.wire.limits import KEY_OVERRIDES_MAX, KEYRING_SECRETS_MAX
from meshlb.wire.messages import CookieKey


def test_only_the_order_of_a_list_matters() -> None:
    for kind in ("set", "list"):
        is_equal = pack_content(kind, [b"a", b"b"]) == pack_content(kind, [b"b", b"a"])
        assert is_equal == (kind == "set")


@pytest.mark.parametrize(
    ("kind", "body"),
    [
        ("json", b""),
        ("string", 1),
        ("list", []),
        ("hash", [(b"a",)]),
        ("zset", [(b"a", float("nan"))]),
        ("stream", ((1, 0), [((2, 0), [b"a", b"b"])])),
        ("stream", ((2, 0), [((2, 0), [b"a"])])),
    ],
)
def test_a_content_that_no_command_could_make_is_refused(kind: str, body: object) -> None:
    with pytest.raises(ValueError, match="malformed"):
        unpack_content(pack_content(kind, body))


def test_a_backup_holds_the_cookie_keys_of_all_current_and_retired_secrets() -> None:
    cookie_keys = (CookieKey(bytes(32), 1),) * (KEYRING_SECRETS_MAX + KEY_OVERRIDES_MAX)
    saved = SavedCluster(None, b"", cookie_keys)
    assert CLUSTER_CODEC.unpack(CLUSTER_CODEC.pack(saved)) == saved
