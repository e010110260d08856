"""HAProxy files with health checks or users, and what an import makes of them."""

import tomllib
from typing import Any

from meshlb.foreign_syntax.source import SourceLine
from meshlb.migration.convert import Conversion
from meshlb.migration.haproxy.syntax import Line, split_words
from tests.fakes.passwords import HASH_BY_TOOL
from tests.unit.migration.importing import imported, listener_of

WITH_CHECKS = """
defaults
    mode %s
frontend www
    bind :80
    default_backend app
backend app
    %s
    server s1 10.0.0.1:80 check %s
"""
SHA = HASH_BY_TOOL["mkpasswd -m sha-512"]
WITH_USERS = f"""
userlist staff
    group admins users ali
    group readers
    user ali password {SHA}
    user bo insecure-password 'pa$word' groups readers
    user old password JlKBx groups readers
    user env insecure-password "${{NOT_THERE}}"
userlist others
    user kim insecure-password x
defaults
    mode http
frontend www
    bind :80
    acl staff http_auth(staff)
    acl admin http_auth_group(staff) admins
    acl office src 10.0.0.0/8
    %s
    default_backend app
backend app
    server s1 10.0.0.1:80
backend wiki
    http-request auth unless {{ http_auth_group(staff) readers }}
    http-request del-header Authorization
    server s1 10.0.0.2:80
"""


def line(text: str) -> Line:
    return Line(SourceLine("x", 1), tuple(split_words(text)))


def health(lines: str, server: str = "", mode: str = "http") -> tuple[dict[str, Any], int]:
    """The `health` of the pool without HAProxy's default time-out, and the number of notes."""
    text = WITH_CHECKS % (mode, lines.replace("; ", "\n    "), server)
    found = imported(text)
    options = tomllib.loads(found.text)["pool"]["app"].get("health", {})
    return dict(each for each in options.items() if each != ("timeout", "2s")), len(found.notes)


def with_users(rule: str, *, has_files: bool = True) -> Conversion:
    return imported(WITH_USERS % rule, has_files=has_files)


def users_by_path(found: Conversion) -> dict[str, str]:
    """Return, for each path, the users who may log in, "all", or the status that refuses all."""
    listener = listener_of(found)
    routes = listener.get("routes", [])
    if "pool" in listener:
        routes.append({"pool": listener["pool"]})
    return {
        _place_of(route): names_in(found, route["users_file"])
        if "users_file" in route
        else str(route.get("refuse", "all"))
        for route in routes
    }


def _place_of(route: dict[str, Any]) -> str:
    others = [f" but {each['path']}" for each in route.get("unless", ())]
    return route.get("path", "/") + "".join(others)


def names_in(found: Conversion, file: str) -> str:
    return " ".join(line.partition(":")[0] for line in found.files[file].splitlines())
