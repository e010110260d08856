"""The job of each section of the runbooks: its steps in prose, and a check of its effect."""

import json
import random
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import NamedTuple

import pytest
import redis

from tests.peers.harness.child import wait_until
from tests.peers.runbooks.pages import Command
from tests.peers.runbooks.site import EARLIER, HOME, LATER, THIS, RunbookSite, Server, set_address
from tests.peers.runbooks.terminal import Terminal
from tests.peers.runbooks.traffic import Credentials

ADD, BACK_UP = "operating: Add a machine", "backups: Back up"
BACKUP_FILES = f"{HOME}/shop.backup", f"{HOME}/backup.key"

NOT_RUN = {
    ("reloading: Files from another tool", "yaml"): (
        1,
        "tests/peers/cli/test_exit_codes.py runs it",
    ),
    ("reloading: Several files", "toml"): (2, "they are files; test_runbook_pages.py loads them"),
}
"""The other blocks of the pages: how many a section has in a language, and why they are not run."""


def only_type(site: RunbookSite, terminal: Terminal) -> None:
    terminal.next_block()


def shared(site: RunbookSite, name: str) -> str:
    """Return the content of a file that must be the same on all machines."""
    contents = {each.read(name) for each in site.servers}
    assert len(contents) == 1, f"{name} differs between the machines: {contents}"
    return contents.pop()


# The configuration and the program


def change_file(site: RunbookSite, terminal: Terminal) -> None:
    # The history has only pushes, and `go_back` needs the present file in it.
    terminal.roles["lb-1"].run("meshlb push /etc/meshlb/node.toml")
    terminal.roles["lb-1"].edit("[pool.app]\n", '[pool.app]\nconnect_timeout = "4s"\n')
    terminal.next_block()
    assert "connect_timeout" in shared(site, "node.toml")


def go_back(site: RunbookSite, terminal: Terminal) -> None:
    before = shared(site, "node.toml").replace('connect_timeout = "4s"\n', "")
    pushes = json.loads(terminal.roles["lb-1"].run("meshlb history --json"))["pushes"]
    terminal.values["7"] = str(pushes[-2]["number"])
    terminal.next_block()
    assert shared(site, "node.toml") == before


def change_file_with_upgrade(site: RunbookSite, terminal: Terminal) -> None:
    terminal.roles["lb-1"].edit("[node]\n", "[node]\nworkers = 1\n")
    terminal.next_block()
    for server in site.servers:
        server.wait_for_status("1 of 1 accepting")


def install(release: str, site: RunbookSite, terminal: Terminal) -> None:
    for server in site.servers:
        site.download(server, release)
    while terminal.blocks:
        terminal.next_block()
    for server in site.servers:
        server.run("rm *.deb")
    site.release = release


# Machines


def add(site: RunbookSite, terminal: Terminal) -> None:
    terminal.roles["lb-4"] = site.new_server()
    terminal.next_block()


def replace(site: RunbookSite, terminal: Terminal) -> None:
    dead = terminal.roles["lb-3"]
    site.destroy(dead)
    terminal.roles["lb-1"].wait_for_status("1 dead")
    keeps_address = dead.host.number % 2 == 0
    terminal.roles["lb-3"] = site.new_server(dead.name, dead.host.address if keeps_address else "")
    terminal.next_block()


def renumber(numbers: list[int], site: RunbookSite, terminal: Terminal) -> None:
    subnet = next(site.subnets)
    for number in numbers:
        host, new = terminal.roles[f"lb-{number}"].host, f"10.0.{subnet}.{number}"
        terminal.values |= {f"10.0.0.{number}": host.address, f"10.0.5.{number}": new}
        set_address(host, new)
    terminal.next_block()


def remove(site: RunbookSite, terminal: Terminal) -> None:
    leaving = terminal.roles["lb-4"]
    site.dns.remove(leaving.host.address)
    terminal.next_block()
    assert not leaving.tries("systemctl", "is-enabled", "meshlb")
    wait_until(lambda: not leaving.tries("pgrep", "--uid=meshlb"), "its node has ended")
    site.destroy(leaving)


def forget(site: RunbookSite, terminal: Terminal) -> None:
    terminal.roles["lb-4"] = terminal.roles.pop("lb-3")
    site.destroy(terminal.roles["lb-4"])
    terminal.roles["lb-1"].wait_for_status("1 dead")
    terminal.next_block()


# Credentials


@contextmanager
def replacing(site: RunbookSite, *names: str) -> Iterator[None]:
    """Check that the block replaces these files everywhere, and that the old ones open nothing."""
    old = {name: shared(site, name) for name in names}
    yield
    for name in names:
        assert old[name].strip() not in shared(site, name), f"{name} still has its old content"
    password, ca = site.traffic.credentials
    for server in site.servers:
        if "token" in old:
            assert admin_status(server, old["token"]) == "401"
        if "redis-password" in old:
            with pytest.raises(redis.AuthenticationError):
                ask(site, server, "PING", given=Credentials(old["redis-password"].strip(), ca))
        if "ca.pem" in old:
            with pytest.raises(redis.ConnectionError, match="CERTIFICATE_VERIFY_FAILED"):
                ask(site, server, "PING", given=Credentials(password, old["ca.pem"]))


def admin_status(server: Server, token: str) -> str:
    return server.run(
        "curl --silent --output /dev/null --write-out '%{http_code}' --cacert /etc/meshlb/ca.pem"
        f" --oauth2-bearer {token.strip()} https://{server.host.address}:7900/v1/status"
    )


def ask(
    site: RunbookSite, server: Server, *command: str, given: Credentials | None = None
) -> object:
    """Send a command to a machine's Redis port, as an application."""
    credentials = given or site.traffic.credentials
    with site.users.entered(), credentials.client(server.host.address) as client:
        return client.execute_command(*command)


def rotate_secret(site: RunbookSite, terminal: Terminal) -> None:
    with replacing(site, "secret"):
        terminal.next_block()


def rotate(name: str, site: RunbookSite, terminal: Terminal) -> None:
    first, token = terminal.roles["lb-1"], shared(site, "token")
    with replacing(site, name):
        terminal.next_block()
        for server in site.servers:  # Clients still have the old credentials.
            assert admin_status(server, token) == "200"
            assert ask(site, server, "PING")
        site.give_credentials(first)
        assert site.traffic.visit_all(), site.traffic.last_error
        terminal.next_block()
        site.give_credentials(first)


def after_theft(site: RunbookSite, terminal: Terminal) -> None:
    with replacing(site, "secret", "token", "redis-password", "issuer.pem", "ca.pem"):
        terminal.next_block()
        site.give_credentials(terminal.roles["lb-1"])
        wait_until(
            lambda: not any("# Stolen" in each.read("secret") for each in site.servers),
            "each node has withdrawn the last push, and has removed its note of the theft",
        )


# Backups


def back_up(site: RunbookSite, terminal: Terminal) -> None:
    server = terminal.roles["lb-1"]
    ask(site, server, "SET", "basket", "3 apples")
    terminal.next_block()
    site.backup = {name: server.path(name).read_bytes() for name in BACKUP_FILES}


def restore(site: RunbookSite, terminal: Terminal) -> None:
    server = terminal.roles["lb-1"]
    for name, content in site.backup.items():
        server.write(name, content)
    terminal.next_block()
    assert ask(site, server, "GET", "basket") == b"3 apples"


def restore_deleted(site: RunbookSite, terminal: Terminal) -> None:
    assert ask(site, terminal.roles["lb-2"], "DEL", "basket") == 1
    restore(site, terminal)


def restore_everything(site: RunbookSite, terminal: Terminal) -> None:
    with site.traffic.pause:  # What users do after the last backup is lost in any case.
        back_up(site, Terminal(site, BACK_UP, [terminal.roles["lb-1"]]))
        for server in list(site.servers):
            site.destroy(server)
        terminal.roles["lb-1"] = site.new_server()
        restore(site, terminal)
        for _ in range(2):
            add(site, Terminal(site, ADD, site.servers[-1:]))
        site.update_dns()


class Job(NamedTuple):
    section: str
    do: Callable[[RunbookSite, Terminal], None]
    interrupts: bool = False
    """Whether the page says that users are not served until DNS or applications are updated."""


CHAINS = [
    [Job("reloading: One file for all nodes", change_file), Job("reloading: Going back", go_back)],
    [Job("reloading: Changes that need an upgrade", change_file_with_upgrade)],
    [Job("upgrading: All nodes with one command", partial(install, LATER))],
    [
        Job("upgrading: Downgrade", partial(install, EARLIER)),
        Job("upgrading: With the Debian package", partial(install, THIS)),
    ],
    [Job("operating: Members", only_type)],
    [Job(ADD, add), Job("operating: Remove a machine", remove)],
    [Job("operating: Replace a dead machine", replace)],
    [Job("operating: Change addresses", partial(renumber, [1, 2, 3]), interrupts=True)],
    [Job("operating: One machine", partial(renumber, [3]))],
    [Job("secrets: The secret", rotate_secret)],
    [Job("secrets: An admin token", partial(rotate, "token"))],
    [Job("secrets: The Redis password", partial(rotate, "redis-password"))],
    [Job("secrets: The CA", partial(rotate, "ca.pem"))],
    [Job("secrets: After a theft", after_theft, interrupts=True)],
    [Job(BACK_UP, back_up), Job("backups: Restore into a running cluster", restore_deleted)],
    [
        Job("operating: Forget a dead machine", forget),
        Job("backups: Restore after all machines were lost", restore_everything),
    ],
]
"""Each chain begins and ends with three machines that run this checkout."""


def drawn_order(seed: int) -> list[Job]:
    return [job for chain in random.Random(seed).sample(CHAINS, len(CHAINS)) for job in chain]


def run(site: RunbookSite, order: Sequence[Job], seed: int) -> Iterator[tuple[Job, list[Command]]]:
    """Do the jobs, and yield each with its commands. The seed draws the machines' roles."""
    draw = random.Random(seed)
    for job in order:
        unserved = site.traffic.counts["unserved"]
        terminal = Terminal(site, job.section, draw.sample(site.servers, len(site.servers)))
        try:
            job.do(site, terminal)
            assert not terminal.blocks, "the section has more blocks than its job types"
            site.check()
            if not job.interrupts:
                assert site.traffic.counts["unserved"] == unserved, site.traffic.last_error
        except BaseException as error:
            error.add_note(f"in `{job.section}`, with seed {seed}")
            raise
        yield job, terminal.typed


def chain_with(word: str) -> list[Job]:
    found = [chain for chain in CHAINS if any(word in job.section for job in chain)]
    assert found, f"no heading of the runbooks has the word {word}"
    return found[0]
