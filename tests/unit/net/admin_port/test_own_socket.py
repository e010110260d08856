"""Where commands look for the node's own socket."""

import os

import pytest

from meshlb.net.admin_port.own_socket import candidate_paths


@pytest.mark.parametrize(("user", "is_used"), [(1_000, True), (0, False)])
def test_root_does_not_look_in_the_runtime_folder_of_a_user(
    tmp_path, monkeypatch, user, is_used
) -> None:
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    monkeypatch.setattr(os, "geteuid", lambda: user)
    assert any(place.startswith(str(tmp_path)) for place in candidate_paths()) == is_used
