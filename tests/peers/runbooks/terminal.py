"""Types the blocks of one section of a page, with the names and addresses of the moment."""

import re
from collections.abc import Sequence

from tests.peers.harness.child import wait_until
from tests.peers.runbooks.pages import PLACEHOLDER, Command, missing_line, sections
from tests.peers.runbooks.site import RunbookSite, Server

ONLY_LOOKS = re.compile(r"meshlb (status|members|keys list)\b")
"""An operator repeats these commands until they show success."""

EXAMPLE_WORD = rf"{PLACEHOLDER}|lb-\d|10\.0\.[05]\.\d|(?<=--back-to )\d+"
"""The words of a command that stand for a value, name, address or push of the running site."""


class Terminal:
    """`roles` has the machine for each name of the page, and `values` its other words."""

    def __init__(self, site: RunbookSite, section: str, servers: Sequence[Server]) -> None:
        self.site, self.section = site, section
        self.roles = {f"lb-{number}": each for number, each in enumerate(servers, 1)}
        self.values: dict[str, str] = {}
        self.typed: list[Command] = []
        self.blocks = [each for each in sections()[section] if each.language == "console"]
        self._folders: dict[str, str] = {}

    def next_block(self) -> None:
        assert self.blocks, f"{self.section} has fewer blocks than its job types"
        for command in self.blocks.pop(0).commands():
            self._type(command)
            self.typed.append(command)

    def _type(self, command: Command) -> None:
        server = self.roles[command.machine]
        words = self.values | {name: each.name for name, each in self.roles.items()}
        line = re.sub(EXAMPLE_WORD, lambda word: words[word[0]], command.line)
        faults = []

        def succeeds() -> bool:
            done = server.shell(self._folders.get(server.name, "") + line)
            screen = f"{server.name}# {line}\n{done.stdout}"
            with (self.site.folder / "transcript").open("a") as transcript:
                transcript.write(screen)
            if bool(done.returncode) != command.fails:
                faults.append(f"{self.section}: the exit code is {done.returncode}\n{screen}")
            elif missing := missing_line(command.shown, done.stdout, self.values):
                faults.append(f"{self.section}: the output lacks `{missing}`\n{screen}")
            else:
                return True
            assert ONLY_LOOKS.match(line), faults[-1]
            return False

        wait_until(succeeds, lambda: faults[-1])
        if re.fullmatch(r"cd \S+", line):
            self._folders[server.name] = f"{line}; "
