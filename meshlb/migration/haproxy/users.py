"""Converts the `userlist` sections of `haproxy.cfg` into files for the `users_file` of routes.

Each set of users that a route admits gets one htpasswd file, such as `staff.users`. Plain-text
passwords are hashed with bcrypt.
"""

import re
from collections.abc import Iterable, Sequence
from dataclasses import field
from typing import Final

import bcrypt

from meshlb.core.access.password_hashes import BCRYPT_BYTES_MAX, fault_of
from meshlb.foreign_syntax.source import SourceLine
from meshlb.migration.draft import (
    Draft,
    Options,
    is_valid_option,
    refusal_option,
    to_label,
    unique_label,
)
from meshlb.migration.haproxy.syntax import Line, Section, unresolved_advice
from meshlb.migration.words import UsedWords
from meshlb.records import dataclass

BCRYPT_COST: Final = 10
"""The cost of new hashes; each takes about a twentieth of a second."""

_AUTH_TEST: Final = re.compile(r"http_auth(?P<by_group>_group)?\((?P<list>[^()]+)\)")


@dataclass(frozen=True, slots=True)
class User:
    """A user; `secret` is the hash of the password, or the password itself if it `is_plain`."""

    name: str
    secret: str
    is_plain: bool = False
    place: SourceLine = field(default=SourceLine("", 0), compare=False)


Users = frozenset[User]


class UserLists:
    """The `userlist` sections of a configuration, and the htpasswd files made from them."""

    def __init__(self, sections: Iterable[Section], used: UsedWords) -> None:
        """Read the sections `userlist`."""
        self._lists: dict[str, Users] = {}
        self._groups: dict[tuple[str, str], Users] = {}
        """The members of each group, by the names of its list and of the group."""
        self._files: dict[Users, str] = {}
        """The name of the file for each set of users; empty if none of them can log in."""
        self._hashes: dict[User, str] = {}
        for section in sections:
            if section.kind == "userlist":
                users, groups = _parse_userlist(section.lines, used)
                self._lists[section.name] = frozenset(users.values())
                for group, names in groups.items():
                    members = frozenset(users[name] for name in names if name in users)
                    self._groups[section.name, group] = members

    def accepted_by(self, words: Sequence[str]) -> Users | None:
        """Return the users whom a test such as `http_auth(staff)` accepts; None for other tests."""
        match = _AUTH_TEST.fullmatch(words[0]) if words else None
        # A word that begins with `-` is a flag such as `-f`, which is not supported here.
        if (
            match is None
            or match["list"] not in self._lists
            or any(word[:1] == "-" for word in words)
        ):
            return None
        if not match["by_group"]:
            return None if words[1:] else self._lists[match["list"]]
        groups = [self._groups.get((match["list"], group), frozenset()) for group in words[1:]]
        return frozenset[User]().union(*groups)

    def _file_name_for(self, users: Users) -> str:
        """Return a name for the file of `users`.

        It is the name of the list or group with exactly these users, or else that of a list which
        contains them all, or else "users".
        """
        members_by_name = {
            **{f"{name}-{group}": members for (name, group), members in self._groups.items()},
            **self._lists,
        }
        exact_names = [name for name, members in members_by_name.items() if members == users]
        containing_lists = [name for name, members in self._lists.items() if users <= members]
        return to_label([*containing_lists, "users"][0] if not exact_names else exact_names[-1])

    def with_login(
        self, options: Options, users: Users, realm: str, source_line: SourceLine, draft: Draft
    ) -> Options:
        """Return a route's `options` with a login for `users` added.

        If no file of users can be written, return the options of a route that answers 403 instead.
        `draft` gets the file, and notes on users who cannot log in.
        """
        if not draft.can_write_files:
            advice = (
                "refuses everybody now: import with --output, which also writes the file of users"
            )
            draft.notes.add(source_line, "userlist", advice)
            return refusal_option(403)
        if users not in self._files:
            self._files[users] = self._add_file(users, draft)
        if not (file_name := self._files[users]):
            draft.notes.add(
                source_line,
                "userlist",
                "none of these users can log in, so the route refuses everybody",
            )
            return refusal_option(403)

        login_options: Options = {**options, "users_file": file_name}
        removed_headers = options.get("headers", {}).get("remove_request", ())
        if "pool" in options and "authorization" not in map(str.lower, removed_headers):
            # HAProxy passes the password on to the application.
            login_options["pass_password"] = True
        if is_valid_option("listener.*.routes.*.realm", realm):
            login_options["realm"] = realm
        return login_options

    def _add_file(self, users: Users, draft: Draft) -> str:
        """Add a file with these users, and return its name; empty if none of them can log in."""
        lines_by_name = {}
        for user in sorted(users, key=lambda user: user.place):
            hashed = self._hash_of(user)
            problem = _login_problem(user, hashed)
            if problem:
                draft.notes.add(user.place, f"user {user.name}", f"cannot log in: {problem}")
            elif user.name in lines_by_name:
                advice = (
                    "has another password in an earlier list, which is used where both lists may "
                    "log in"
                )
                draft.notes.add(user.place, f"user {user.name}", advice)
            else:
                lines_by_name[user.name] = f"{user.name}:{hashed}\n"
        if not lines_by_name:
            return ""
        taken_names = [file_name.removesuffix(".users") for file_name in draft.files]
        name = unique_label(self._file_name_for(users), taken_names)
        draft.files[f"{name}.users"] = "".join(lines_by_name.values())
        return f"{name}.users"

    def _hash_of(self, user: User) -> str:
        """Return the hash of a user's password, which is computed once if it is in plain text.

        A password with a NUL or an unset variable is returned as it is, for `_login_problem` to
        reject.
        """
        if not user.is_plain or "\0" in user.secret or unresolved_advice([user.secret]):
            return user.secret
        if user not in self._hashes:
            password = user.secret.encode()[:BCRYPT_BYTES_MAX]
            self._hashes[user] = bcrypt.hashpw(password, bcrypt.gensalt(BCRYPT_COST)).decode()
        return self._hashes[user]


def _parse_userlist(
    lines: Iterable[Line], used: UsedWords
) -> tuple[dict[str, User], dict[str, set[str]]]:
    """Return the users of a list by name, and the names in each group."""
    users: dict[str, User] = {}
    groups: dict[str, set[str]] = {}
    for line in lines:
        words = used.take(
            line, r"^group \S+(?: users \S+)?|^user \S+(?: (?:groups|(?:insecure-)?password) \S+)*"
        )
        options = dict(zip(words[2::2], words[3::2], strict=True))
        if words[:1] == ["group"]:
            groups.setdefault(words[1], set()).update(options.get("users", "").split(","))
        elif words and words[1] not in users:  # The first line wins.
            kind = next((word for word in reversed(words[2::2]) if word != "groups"), "password")
            users[words[1]] = User(words[1], options.get(kind, ""), kind != "password", line.place)
            for group in filter(None, options.get("groups", "").split(",")):
                groups.setdefault(group, set()).add(words[1])
    return users, groups


def _login_problem(user: User, hashed: str) -> str:
    """Return why a user cannot log in with the hash `hashed`; empty if nothing is wrong."""
    if advice := unresolved_advice([user.name, user.secret]):
        return advice
    if not user.name.isprintable() or ":" in user.name or user.name.startswith("#"):
        return "no client can send this name"
    # This says why meshlb cannot verify such a hash, if it cannot.
    return fault_of(hashed.encode())
