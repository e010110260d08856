"""The users of HAProxy in files for routes."""

from meshlb.core.access.password_hashes import BCRYPT_BYTES_MAX, matches
from tests.fakes.passwords import PASSWORD
from tests.unit.migration.haproxy.samples import SHA, WITH_USERS, users_by_path, with_users
from tests.unit.migration.importing import imported, listener_of


def test_a_file_has_the_hashes_and_those_of_plain_passwords() -> None:
    found = with_users("http-request auth realm Staff\\ only unless staff")
    hashes = dict(line.split(":") for line in found.files["staff.users"].splitlines())
    assert hashes["ali"] == SHA
    assert matches(SHA.encode(), PASSWORD)
    assert matches(hashes["bo"].encode(), b"pa$word")
    assert not matches(hashes["bo"].encode(), b"pa")
    (route,) = listener_of(found)["routes"]
    assert (route["realm"], route["pass_password"]) == ("Staff only", True)


def test_users_that_cannot_log_in_are_noted() -> None:
    notes = list(with_users("http-request auth unless staff").notes.lines())
    assert len(notes) == 2
    assert "user old: cannot log in: expected NAME:HASH" in notes[0]
    assert (
        "user env: cannot log in: not set in the environment of this command: $NOT_THERE"
        in notes[1]
    )


def test_without_a_place_for_the_file_its_routes_are_closed() -> None:
    found = with_users("http-request auth if { path_beg /a/ } !staff", has_files=False)
    assert users_by_path(found) == {"/a/*": "403", "/": "all"}
    (note,) = found.notes.lines()
    assert "refuses everybody now: import with --output" in note


def test_an_application_gets_the_password_unless_it_was_taken_away() -> None:
    listener = listener_of(with_users("use_backend wiki"))
    (route,) = listener["routes"]
    assert "pass_password" not in route
    assert listener["headers"] == {"remove_request": ["Authorization"]}


def test_a_plain_password_that_is_too_long_for_bcrypt_is_imported() -> None:
    users = f"\nuserlist long\n user ali insecure-password {'x' * (BCRYPT_BYTES_MAX + 1)}\n"
    found = imported(
        WITH_USERS % "http-request auth unless { http_auth(long) }" + users, has_files=True
    )
    assert "ali:$2" in found.files["long.users"]


def test_a_user_who_is_listed_twice_keeps_the_first_password() -> None:
    text = WITH_USERS.replace("    user old", "    user ali insecure-password x\n    user old")
    found = imported(text % "http-request auth unless staff", has_files=True)
    assert f"ali:{SHA}" in found.files["staff.users"].splitlines()
