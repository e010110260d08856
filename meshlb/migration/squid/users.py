"""Turns the password file of Squid's `auth_param` into the listener's `users_file`."""

import re
from pathlib import Path
from typing import Final

from meshlb.config.loader import read_users
from meshlb.foreign_syntax.source import UnreadableError, read_text
from meshlb.migration.draft import Draft
from meshlb.migration.squid.syntax import SquidFile, SquidLine

PLACEHOLDER_FILE: Final = "squid.users"
"""The name of the file without real users that is written if Squid's users cannot be converted."""

_SETTING_WITHOUT_NOTE: Final = re.compile(
    r"\S+ (?:children \d+(?: \w+=\d+)*|credentialsttl \d+ \w+|(?:casesensitive|keep_alive) \w+)"
)
"""Matches the settings of `auth_param` that get no note of their own."""


class SquidUsers:
    """The users who can log in to the proxy.

    Attributes:
        file: the value for the listener's `users_file`; empty if there is none.
        names: the users in that file.
        locked_out: the users whose names have capitals. They could not log in, because Squid
            converted the names that clients sent to lower case.
    """

    def __init__(self, source: SquidFile, draft: Draft) -> None:
        self.file = ""
        self.names: list[str] = []
        lines = source.lines_named("auth_param")
        errors = {}
        for line in lines:
            # For example: `auth_param basic program .../basic_ncsa_auth /etc/squid/users`.
            if line.words[1:2] == ("program",):
                errors[line] = self._read_password_file(line, source)
            elif not _SETTING_WITHOUT_NOTE.fullmatch(" ".join(line.words)):
                draft.notes.add_for_line(
                    line, "meshlb asks for Basic logins with a realm of its own"
                )

        advice = "write the users with `htpasswd -B`"
        # Further files can be written only if the import has `--output`.
        if errors and not self.file and draft.can_write_files:
            # With a file, the rules for users can be kept. The hash `!` blocks its user.
            self.file = PLACEHOLDER_FILE
            draft.files[PLACEHOLDER_FILE] = "nobody:!\n"
            advice = (
                f"nobody can log in until you add users to {PLACEHOLDER_FILE} with `htpasswd -B`"
            )
        elif not self.file:
            advice = "rules for users are left out: use --output to get them, with an empty file"
        for line, error in errors.items():
            if error:
                # Omit the helper's arguments, which may have a password.
                description = " ".join((line.name, *line.words[:3]))
                draft.notes.add(line.place, description, f"{error}; {advice}")

        keeps_case = any(line.words == ("basic", "casesensitive", "on") for line in lines)
        self.locked_out = [name for name in self.names if name != name.lower() and not keeps_case]
        if self.file and not keeps_case:
            # This tells the user of a default of Squid that meshlb does not share.
            draft.defaults["auth_param basic casesensitive off"] = (
                "clients must send their name as it is in `users_file`, in lower case"
            )

    def _read_password_file(self, line: SquidLine, source: SquidFile) -> str:
        """Use the password file of a `program` line; return why that fails, or an empty text."""
        match line.words:
            case ["basic", _, program, name] if Path(program).name.endswith("ncsa_auth"):
                path = source.resolve_path(name.strip('"'))
            case _:
                return "meshlb runs no helpers, and has only Basic logins from a file"
        try:
            read_text(path)  # This only checks the file: it rejects pipes and devices.
            self.names = list(read_users(path))
            self.file = str(path)
        except (UnreadableError, ValueError) as error:
            return str(error)
        return ""
