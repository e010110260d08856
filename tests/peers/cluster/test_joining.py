"""Machines become nodes of one cluster by `meshlb init` and `meshlb join`."""

import os
import re
import subprocess

from tests.fakes.certificates import Authority
from tests.peers.harness.child import wait_until
from tests.peers.harness.empty_machines import INIT, EmptyMachine, flags, run, token_in


def test_of_two_nodes_and_a_witness_any_may_be_lost(machines):
    first, second, witness = machines
    token = token_in(first.set_up(*INIT))
    second.set_up("join", token)
    witness.set_up("join", "--witness", token)
    assert {path.name for path in witness.folder.iterdir()} >= {"node.toml", "secret"}
    assert not (witness.folder / "token").exists()
    voters = ["lb-1", "lb-2", "lb-3"]
    wait_until(lambda: second.status()["voters"] == voters, "all three vote")
    assert witness.status()["listeners"] == {}
    where = ("--admin", f"http://{first.host.address}:7900")
    told = first.meshlb("status", *where, "--token-file", str(first.folder / "token")).stdout
    assert "lb-1, lb-2, lb-3 (witness)" in told
    config = first.folder / "node.toml"
    config.write_text(config.read_text().replace("[cluster]", '[cluster]\nprofile = "wan"'))
    push = ("push", "--dry-run", str(config), *where, f"--token-file={first.folder}/token")
    assert re.search(r"witness lb-3 .* cluster.profile: lan → wan", first.meshlb(*push).stderr)
    config.write_text(config.read_text().replace('\nprofile = "wan"', ""))
    for lost, left in ((witness, first), (first, second)):
        lost.node.kill()
        away = f"{'the witness ' if lost is witness else ''}{lost.node.name} is missing"
        wait_until(lambda left=left, away=away: away in left.status()["cost_of_leaving"], away)
        assert left.status()["quorate"]
        lost.node.start()
        wait_until(lambda left=left: left.status()["members"]["alive"] == 3, "it is back")


def test_a_machine_with_a_node_or_with_the_name_of_a_member_cannot_join(machines):
    first, second, _ = machines
    token = token_in(first.set_up(*INIT))
    wait_until(lambda: first.members() == 1, "the first node runs")
    own = first.folder / "own.toml"
    own.write_text(own.read_text().replace('name = "lb-1"', ""))
    config = first.folder / "node.toml"  # `join` leaves the common file as it is.
    config.write_text(config.read_text().replace("[node]", '[node]\nname = "lb-1"'))
    twin = second.meshlb("join", token, "--folder", str(second.folder))
    assert "is already called lb-1" in twin.stderr
    again = first.meshlb("join", token, "--folder", str(first.folder))
    assert again.returncode == 1
    assert "this machine has a node" in again.stderr


def test_no_command_leaves_a_secret_that_others_can_read(machines, tmp_path):
    first, second, witness = machines
    before = os.umask(0o022)
    try:
        token = token_in(first.set_up(*INIT, "--redis"))
        config = first.folder / "node.toml"
        site = Authority(first.folder, "site-ca").sign("site")
        listener = '[[listener]]\nname = "tls"\nbind = "0.0.0.0:8443"\npool = "app"\n'
        listener += f'tls = {{ cert = "{site.cert.name}", key = "{site.key.name}" }}\n'
        second.set_up("join", token)
        witness.set_up("join", "--witness", token)
        wait_until(lambda: len(first.status()["voters"]) == 3, "all three vote")
        for machine in (first, second):  # The push replaces the second file, and keeps a copy.
            with (machine.folder / "node.toml").open("a") as file:
                file.write(listener if machine is first else "# edited\n")
        run(first, "push", "--force", str(config), *flags(first))
        for credential in ("secret", "token", "redis-password", "ca"):
            run(first, "keys", "rotate", credential, *flags(first))
        (vault := tmp_path / "vault").mkdir()
        backup = (str(vault / "backup"), f"--key-file={vault}/key")
        run(first, "backup", *backup, f"--folder={first.folder}", *flags(first))
        first.meshlb("restore", "--init", *backup, f"--folder={vault}/new", "--address=192.0.2.1")
    finally:
        os.umask(before)
    assert (second.folder / site.key.name).exists()
    assert (vault / "new" / site.key.name).exists()
    files = [path for top in (second.folder, witness.folder, vault) for path in top.rglob("*")]
    public = {path.name for path in files if path.is_file() and path.stat().st_mode & 0o007}
    assert public == {"ca.pem", "environment", "meshlb.schema.json"}


def test_machines_that_leave_for_good_lose_their_votes(machines):
    first, *others = machines
    token = token_in(first.set_up(*INIT))
    for machine in others:
        machine.set_up("join", token)

    def leave(machine: EmptyMachine) -> subprocess.CompletedProcess[str]:
        admin = f"--admin=http://{machine.host.address}:7900"
        return machine.meshlb("leave", "--forget", admin, f"--token-file={first.folder}/token")

    wait_until(lambda: len(first.status()["voters"]) == 3, "all three vote")
    for machine, left in zip(others, (["lb-1", "lb-3"], ["lb-1"]), strict=True):
        wait_until(lambda machine=machine: leave(machine).returncode == 0, "it may leave")
        wait_until(lambda left=left: first.status()["voters"] == left, "its vote has ended")
    wait_until(lambda: "no other node has the sessions" in leave(first).stderr, "the last stays")
