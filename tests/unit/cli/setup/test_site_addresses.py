"""`meshlb init --floating`, and the DNS records that `init` prints."""

from pathlib import Path

import pytest

from meshlb.config import load
from tests.peers.harness.network import Network


@pytest.fixture
def init(invoke, tmp_path: Path):
    """Runs on 10.77.0.1, whose neighbour is 10.77.0.2."""
    with Network() as network:
        own, _ = network.host(), network.host()
        own.ip("address add fd00:108::1/64 dev eth0 nodad")
        words = "init", f"--folder={tmp_path}", f"--address={own.address}", "--backend=10.77.0.2:80"
        with own.entered():
            yield lambda *floating: invoke(*words, *(f"--floating={each}" for each in floating))


def test_only_floating_addresses_get_records_and_each_has_a_listener(init, tmp_path: Path):
    done = init("10.77.0.101/24", "fd00:108::101")
    assert done.exit_code == 0, done.stderr
    records = {line.partition(" IN ")[2] for line in done.stderr.splitlines() if " IN " in line}
    assert records == {"A 10.77.0.101", "AAAA fd00:108::101"}
    settings = load(tmp_path / "node.toml")
    assert len(settings.cluster.addresses) == 2
    assert {str(each.bind) for each in settings.listeners} == {"0.0.0.0:80", "[::]:80"}


def test_without_floating_addresses_the_machine_gets_a_record(init):
    printed = init().stderr
    assert "SITE 60 IN A 10.77.0.1\n" in printed
    assert "to your load balancer, if you have one. Otherwise" in printed


def test_an_address_that_cannot_float_is_refused(init, tmp_path: Path):
    for address, reason in {
        "10.77.0.1": "this machine already has it",
        "10.77.0.2": "answers for 10.77.0.2",
        "10.77.0.0": "it is reserved",
        "10.99.0.1": "no interface of this machine",
        "shop.example": "expected an IP address",
    }.items():
        done = init(address)
        assert (done.exit_code, reason in done.stderr) == (2, True), done.stderr
    assert not [*tmp_path.iterdir()]


def test_an_address_of_another_site_is_accepted_next_to_a_local_one(init, tmp_path: Path):
    assert "answers for 10.77.0.2" in init("10.77.0.2", "10.99.0.1").stderr
    done = init("10.77.0.101", "10.99.0.1")
    assert done.exit_code == 0, done.stderr
    assert "cannot hold it; unless it is for nodes at another site, correct it" in done.stderr
    assert "SITE 60 IN A 10.77.0.101\n" in done.stderr
    assert "SITE 60 IN A 10.99.0.1    ; only if another site serves it" in done.stderr
    assert len(load(tmp_path / "node.toml").cluster.addresses) == 2


def test_a_node_with_a_zone_is_warned_only_if_it_can_hold_no_address(init, invoke, tmp_path: Path):
    init("10.77.0.101", "10.99.0.1")
    config, own = tmp_path / "node.toml", tmp_path / "own.toml"
    assert "cannot hold it" in invoke("check", str(config)).stderr
    own.write_text(f'node.zone = "east"\n{own.read_text()}')
    assert "cannot hold it" not in invoke("check", str(config)).stderr
    config.write_text(config.read_text().replace("10.77.0.101", "10.78.0.101"))
    assert "cannot hold it" in invoke("check", str(config)).stderr


def test_init_and_a_join_that_gets_no_answer_name_the_ports(init, invoke, tmp_path: Path):
    done = init()
    for port in ("80 (TCP)", "7946 (TCP and UDP)", "7900 (TCP)"):
        assert port in done.stderr
    assert "a load balancer's health check" in done.stderr
    token = done.stdout.partition("echo ")[2].split()[0]
    refusal = invoke("join", f"--folder={tmp_path}/next", token).stderr
    assert "TCP port 7900" in refusal
    assert "7946" in refusal
