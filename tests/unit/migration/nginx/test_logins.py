"""Logins of nginx, as routes ask for them."""

from pathlib import Path

import pytest

from meshlb.config import parse
from meshlb.config.schema import ListenerSettings, RouteSettings
from meshlb.foreign_syntax.nginx.login_urls import sign_in_of
from meshlb.migration.convert import Conversion, convert_text
from tests.fakes.passwords import HASH_BY_TOOL
from tests.unit.migration.importing import imported, listener_of

LOCATIONS = """
server {
    listen 80;
    location / { %s proxy_pass http://10.0.1.1; }
    location @start { return 302 $scheme://$host/oauth2/start?rd=$scheme://$host$request_uri; }
}
"""


SERVICE = "location = /auth { internal; proxy_pass http://10.0.2.1:4180/oauth2/auth; }\n}"


def converted(line: str, folder: Path) -> Conversion:
    (folder / "users").write_text(f"ali:{HASH_BY_TOOL['htpasswd -m']}\n")
    text = LOCATIONS % line
    if "/auth;" in line:
        text = text.rstrip().removesuffix("}") + SERVICE
    return convert_text(text, str(folder / "n.conf"), None, directory=folder, secrets=folder)


def route_of(line: str, folder: Path) -> tuple[Conversion, RouteSettings]:
    """The new file, and the route for what `location /` has passed on."""
    found = converted(line, folder)
    listener: ListenerSettings = parse(found.text, directory=folder).listeners[0]
    return found, next(each for each in listener.routes if each.path is None)


def test_a_file_of_users_is_that_of_the_route(tmp_path: Path) -> None:
    line = 'auth_basic "Staff"; auth_basic_user_file users; proxy_set_header X-User $remote_user;'
    found, route = route_of(line, tmp_path)
    assert not found.notes
    assert (route.users_file, route.realm, route.pass_password) == (
        tmp_path / "users",
        "Staff",
        True,
    )
    assert "{user}" in found.text


def test_a_route_whose_users_file_is_missing_is_refused(tmp_path: Path) -> None:
    found, route = route_of("auth_basic a; auth_basic_user_file others;", tmp_path)
    assert route.refuse == 403
    assert "import again" in next(found.notes.lines())


def test_a_service_is_asked_as_before_and_tells_the_backend_the_same(tmp_path: Path) -> None:
    line = """
        auth_request /auth; error_page 401 = @start;
        auth_request_set $user $upstream_http_remote_user; proxy_set_header Remote-User $user;
        auth_request_set $mail $upstream_http_x_mail; proxy_set_header X-Email $mail;
        auth_request_set $cookie $upstream_http_set_cookie; add_header Set-Cookie $cookie;
    """
    found, route = route_of(line, tmp_path)
    assert not found.notes
    auth = route.auth
    assert auth is not None
    assert auth.path == "/oauth2/auth"
    assert auth.fields == ("Remote-User", "X-Email=X-Mail")
    assert auth.sign_in == "/oauth2/start?rd={url}"


@pytest.mark.parametrize(
    "line",
    [
        "auth_request /other$x;",
        "auth_basic a;",
        "auth_request /auth; auth_basic a; auth_basic_user_file users;",
    ],
)
def test_a_login_that_no_route_can_ask_for_closes_its_place(tmp_path: Path, line: str) -> None:
    (note,) = converted(line, tmp_path).notes.lines()
    assert " CLOSED NOW: auth_" in note


@pytest.mark.parametrize(
    ("address", "sign_in"),
    [
        ("https://$host/start?rd=$escaped_request_uri", "https://{host}/start?rd={path}"),
        ("https://login.example?rm=$request_method", "https://login.example/?rm={method}"),
        ("$scheme://$best_http_host/in?rd=${request_uri}", "/in?rd={path}"),
        ("$scheme://a.example/?rd=$scheme://$host$request_uri", "{scheme}://a.example/?rd={url}"),
        (
            "https://a.example/?rd=https://$host$request_uri",
            "https://a.example/?rd=https://{host}{target}",
        ),
        ("https://a.example/in$uri$is_args$args", "https://a.example/in{target}"),
        ("/$request_uri", ""),
        ("https://login.example", "https://login.example/"),
        ("https://login.example/$lang", ""),
    ],
)
def test_variables_of_nginx_in_the_address_of_a_login_page(address: str, sign_in: str) -> None:
    assert sign_in_of(address) == sign_in


def test_some_methods_need_no_login(tmp_path: Path) -> None:
    (tmp_path / "users").write_text("ann:$apr1$9Cv/OMGj$ZomWQzuQL.3TRCS81A1g/0\n")
    asks = f"auth_basic staff; auth_basic_user_file {tmp_path}/users;"
    text = f"server {{ location / {{ limit_except OPTIONS {{ {asks} }} proxy_pass http://a; }} }}"
    found = imported(text, tmp_path)
    assert not found.notes, [*found.notes.lines()]
    listener = listener_of(found)
    guarded, free = listener["routes"]
    assert (guarded["unless"], "users_file" in free) == ([{"method": ["OPTIONS"]}], False)
    assert guarded["users_file"] == str(tmp_path / "users")


@pytest.mark.parametrize(
    "line", ["rewrite ^ /check break", "return 401", "if ($arg_a) { return 401; } internal"]
)
def test_a_login_location_that_does_more_than_ask_its_service_gets_a_warning(line: str) -> None:
    site = (LOCATIONS % "auth_request /auth;").rstrip().removesuffix("}")
    found = imported(site + SERVICE.replace("internal", line))
    assert any("CLOSED NOW" in note and "auth.path" in note for note in found.notes.lines())


@pytest.mark.parametrize(
    "line", ["add_header;", "add_header Set-Cookie;", "error_page 401 = @bare;"]
)
def test_a_login_is_kept_next_to_a_directive_that_lacks_arguments(line: str) -> None:
    found = imported(
        f"server {{ listen 80; location / {{ auth_request /auth; {line}"
        f" proxy_pass http://10.0.1.1; }} location @bare {{ return; }} {SERVICE}"
    )
    assert "/oauth2/auth" in found.text


BEHIND_PROXY = """
server {
    listen 80;
    set_real_ip_from 10.0.0.5;
    real_ip_header X-Forwarded-For;
    real_ip_recursive on;
    location / { auth_request /auth; proxy_pass http://10.0.1.1; }
    location = /auth { internal; %s proxy_pass http://10.0.2.1:4180/; }
}
"""


@pytest.mark.parametrize(
    ("line", "login_host"),
    [
        ("", "host"),
        ("proxy_set_header X-Forwarded-Host $host;", "host"),
        ("proxy_set_header X-Forwarded-Host $http_x_forwarded_host;", "forwarded"),
    ],
)
def test_a_service_judges_the_same_host_and_may_approve_with_a_page(
    tmp_path: Path, line: str, login_host: str
) -> None:
    path = str(tmp_path / "n.conf")
    found = convert_text(BEHIND_PROXY % line, path, None, directory=tmp_path, secrets=tmp_path)
    (listener,) = parse(found.text, directory=tmp_path).listeners
    assert listener.login_host == login_host
    assert [route.auth.path for route in listener.routes if route.auth] == ["/?"]
