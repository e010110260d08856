"""Turns the password file of Squid's `auth_param` into the listener's `users_file`."""

from pathlib import Path
from typing import Final

from meshlb.config.loader import read_users
from meshlb.foreign_config.draft import Draft
from meshlb.foreign_config.source import UnreadableError, read_text
from meshlb.foreign_config.squid.syntax import SquidFile, SquidLine

EMPTY_FILE: Final = "squid.users"

_OF_HELPERS: Final = ("children", "credentialsttl", "keep_alive", "casesensitive")


class SquidUsers:
    """The users who can log in.

    Attributes:
        file: the value for `users_file`; empty: nobody can log in.
        names: the users in that file.
        locked_out: users with capitals, who could not log in because Squid lower-cased names.
    """

    def __init__(self, source: SquidFile, draft: Draft) -> None:
        self.file = ""
        self.names: list[str] = []
        lines = source.named("auth_param")
        faults = {}
        for line in lines:
            if line.words[1:2] == ("program",):
                faults[line] = self._read(line, source)
            elif not line.words[1:] or line.words[1] not in _OF_HELPERS:
                draft.notes.about(line, "meshlb asks for Basic logins with a realm of its own")
        instead = "write the users with `htpasswd -B`"
        if faults and not self.file and draft.has_files:
            self.file, draft.files[EMPTY_FILE] = EMPTY_FILE, "nobody:!\n"
            instead = f"nobody can log in until you add users to {EMPTY_FILE} with `htpasswd -B`"
        elif not self.file:
            instead = "rules for users are left out: use --output to get them, with an empty file"
        for line, fault in faults.items():
            if fault:  # The arguments of a helper may have a password.
                shown = " ".join((line.name, *line.words[:3]))
                draft.notes.add(line.place, shown, f"{fault}; {instead}")
        keeps_case = any(line.words == ("basic", "casesensitive", "on") for line in lines)
        self.locked_out = [name for name in self.names if name != name.lower() and not keeps_case]
        if self.file and not keeps_case:
            draft.defaults["auth_param basic casesensitive off"] = (
                "clients must send their name as it is in `users_file`, in lower case"
            )

    def _read(self, line: SquidLine, source: SquidFile) -> str:
        """Use the file of this helper; return why that is impossible, or an empty text."""
        match line.words:
            case ["basic", _, program, name] if Path(program).name.endswith("ncsa_auth"):
                path = source.find(name.strip('"'))
            case _:
                return "meshlb runs no helpers, and has only Basic logins from a file"
        try:
            read_text(path)  # It refuses pipes and devices.
            self.names, self.file = list(read_users(path)), str(path)
        except (UnreadableError, ValueError) as error:
            return str(error)
        return ""
