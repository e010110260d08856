"""Measures one row, as the first process of namespaces that end with it; prints it as JSON."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path

from tests.fakes.certificates import Authority

NODES = {f"lb-{number}": f"10.79.0.{number}" for number in (1, 2, 3)}
FLOATING = [f"10.79.0.10{number}" for number in (1, 2, 3)]
USES = ("open page", "new visitor", "WebSocket")
CLIENTS = [f"{browser}, {use}" for browser in ("Chromium", "Firefox") for use in USES]
CLIENTS += ["curl", "requests", "Node.js", "Java"]
HOLD_S = 20
"""The drill's `--hold`, and the least time for which the clients are watched."""
START_S_MAX = 600

PROGRAMS = (
    "chromium --headless --no-sandbox --disable-gpu --disable-background-networking"
    " --disable-component-update --user-data-dir=chromium --remote-debugging-port=0"
    " --disable-features=LocalNetworkAccessChecks --ignore-certificate-errors"
    " https://shop.test/page#Chromium",
    "firefox-esr --headless --no-remote --profile firefox https://shop.test/page#Firefox",
    "sh -c 'while sleep 1; do curl -s -m 10 --cacert ca.pem https://shop.test/seen/curl; done'",
    "python ask.py",
    "env NODE_EXTRA_CA_CERTS=ca.pem node ask.mjs",
    "java -XX:TieredStopAtLevel=1 -Djavax.net.ssl.trustStore=trusted"
    " -Djavax.net.ssl.trustStorePassword=secret Ask.java",
)


def sh(command: str) -> str:
    done = subprocess.run(["sh", "-ec", command], capture_output=True, text=True, check=False)
    if done.returncode:
        raise SystemExit(f"{command}: {done.stderr}")
    return done.stdout


def at(machine: str, command: str) -> str:
    """Return the command that runs `command` with a machine's network and host name."""
    return f"nsenter --net=/run/netns/{machine} --uts=/run/{machine} {command}"


def start(machine: str, command: str) -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        ["sh", "-c", f"exec >> {machine}.log 2>&1; exec {at(machine, command)}"]
    )


def need(condition: Callable[[], bool], what: str) -> None:
    deadline = time.monotonic() + START_S_MAX
    while not condition():
        if time.monotonic() > deadline:
            logs = sh("tail -n 4 *.log; cut -f 1,3 seen | sort | uniq -c")
            raise SystemExit(f"{what} did not come up:\n{logs}")
        time.sleep(1)


def served_at(client: str, through: str = "") -> list[float]:
    """Return the times at which the backend has seen a client, through one node or any."""
    notes = (line.split("\t") for line in Path("seen").read_text().split("\n")[:-1])
    return [float(when) for who, when, node in notes if who == client and node.endswith(through)]


def build_machines(folder: Path) -> None:
    sh(f"for each in {folder} /run /dev/shm; do mount -t tmpfs -o mode=755 none $each; done")
    shutil.copytree(Path(__file__).parent, folder, dirs_exist_ok=True)
    os.chdir(folder)
    sh("touch seen; ip link set lo up; sysctl net.ipv4.ip_forward=1")
    sh("echo nameserver 127.0.0.1 > resolv.conf; mount --bind resolv.conf /etc/resolv.conf")
    for switch, net, machines in ("site", 79, [*NODES, "app"]), ("far", 81, ["user"]):
        sh(f"""ip link add {switch} up address 02:00:00:00:{net}:fe type bridge
            ip address add 10.{net}.0.254/24 dev {switch}""")
        for number, name in enumerate(machines, 1):
            sh(f"""touch /run/{name}; unshare --uts=/run/{name} hostname {name}
                ip netns add {name}
                ip link add to-{name} up master {switch} type veth peer name eth0 netns {name}
                ip -n {name} address add 10.{net}.0.{number}/24 dev eth0
                ip -n {name} link set lo up; ip -n {name} link set eth0 up
                ip -n {name} route add default via 10.{net}.0.254""")
    authority = Authority(folder)
    site = authority.sign("shop.test")
    sh(f"""cp {site.cert} site.pem; cp {site.key} site.key; cp {authority.ca} ca.pem
        keytool -importcert -noprompt -file ca.pem -keystore trusted -storepass secret
        mkdir firefox; certutil -N --empty-password -d sql:firefox
        certutil -A -n bench -t C,, -i ca.pem -d sql:firefox
        echo 'user_pref("network.lna.enabled", false);' > firefox/user.js""")


def start_cluster(method: str) -> subprocess.Popen[bytes]:
    """Set up and start the nodes; return the first."""
    init = "meshlb init --tls --backend 10.79.0.4:8000 --backend 10.79.0.4:8001"
    init += "".join(f" --floating {each}" for each in FLOATING if method == "floating")
    (token,) = re.findall(
        r"echo (\S+) \| meshlb join", sh(at("lb-1", f"{init} --folder $PWD/lb-1"))
    )
    sh("cp site.pem site.key lb-1")
    with Path("lb-1/node.toml").open("a") as file:
        for port in 443, 8443:
            file.write(f'[[listener]]\nname = "p{port}"\nbind = "0.0.0.0:{port}"\npool = "app"\n')
            file.write('http2 = true\ntls = { cert = "site.pem", key = "site.key" }\n')
        if method == "answering":
            file.write('[dns]\nnames = ["shop.test"]\nnameservers = ["ns.test"]\n')
            sh(f"""printf '[dns]\\nbind = ["{NODES["lb-1"]}:53"]\\n' >> lb-1/own.toml""")
    nodes: list[subprocess.Popen[bytes]] = []
    for name, address in NODES.items():
        if nodes:
            join = at(name, f"meshlb join --folder $PWD/{name} {token}")
            sh(f"{join} || {join} || {join}")  # On a busy machine, the member may answer too late.
        nodes.append(start(name, f"meshlb run $PWD/{name}/node.toml"))
        ask = f"--retry {START_S_MAX} --retry-delay 1 --retry-all-errors --cacert lb-1/ca.pem"
        sh(f"curl -fsS {ask} https://{address}:7900/readyz")
    return nodes[0]


def held_addresses() -> list[str]:
    """Return the first floating address of each node that has one."""
    found = (re.search(r"10\.79\.0\.10\d", sh(f"ip -n {name} address")) for name in NODES)
    return [match[0] for match in found if match]


def add_rule(table: str, hook: str, rule: str) -> None:
    chain = f"add chain ip {table} all_packets {{ type filter hook {hook} priority 0; }}"
    sh(f"nft 'add table ip {table}; {chain}; add rule ip {table} all_packets {rule}'")


def start_clients(method: str) -> None:
    """Start the clients, and keep them at the first node until the table `begin` is deleted."""
    addresses = list(NODES.values())
    if method == "floating":
        need(lambda: len(held_addresses()) == len(NODES), "the addresses")
        addresses = held_addresses()
    start("user", f"python resolver.py {method} {' '.join(addresses)}")
    look_up = at("user", "getent ahostsv4 shop.test || true")
    need(lambda: sh(look_up).count("STREAM") == len(NODES), "the resolver")
    add_rule("begin", "forward", f"ip daddr != {addresses[0]} tcp dport 443 reject with tcp reset")
    for program in PROGRAMS:
        start("user", f"nice {program}")  # A starved node would lose its floating address.
    early = [client for client in CLIENTS if "new visitor" not in client]
    need(lambda: all(len(served_at(each, NODES["lb-1"])) > 3 for each in early), "the clients")


def start_drill() -> subprocess.Popen[bytes]:
    """Start a drill, and wait until it wants its fault."""
    drill = start(
        "user",
        "meshlb drill --url http://shop.test --max-gap-for same-address --sessions 6 --rate 6"
        f" --admin https://{NODES['lb-2']}:7900 --admin https://{NODES['lb-3']}:7900"
        " --admin-ca lb-1/ca.pem --token-file lb-1/token"
        f" --fault 'touch now' --hold {HOLD_S} --json > drill.json 2> drill.log",
    )
    need(lambda: Path("now").exists() or drill.poll() is not None, "the drill")
    if not Path("now").exists():
        raise SystemExit(f"the drill caused no fault: {sh('cat drill.log; head drill.json')}")
    return drill


def longest_gap(client: str, failed_at: float) -> str:
    times = [failed_at, *(each for each in served_at(client) if each > failed_at), time.time()]
    gaps = [later - earlier for earlier, later in pairwise(times)]
    return f"{'over ' * (gaps[-1] == max(gaps) > HOLD_S)}{max(gaps):.0f}"


def measure(method: str, fault: str, seconds: float) -> dict[str, str]:
    start("app", "node app.js")
    start("user", "node app.js")  # This one tells the pages when the new visitor arrives.
    victim = start_cluster(method)
    start_clients(method)
    drill = start_drill()
    if max(served_at("requests")) > max(served_at("requests", NODES["lb-1"])):
        raise SystemExit("the clients' address moved before the fault: is the machine too busy?")
    sh("nft delete table ip begin")
    if fault.endswith("without ICMP"):
        add_rule("quiet", "output", "icmp type destination-unreachable drop")
    if fault.startswith("off"):
        sh("ip link set to-lb-1 nomaster")
    signals = {"stopped": signal.SIGTERM, "frozen": signal.SIGSTOP}
    victim.send_signal(signals.get(fault, signal.SIGKILL))
    failed_at, load = time.time(), os.getloadavg()[0]
    Path("failed").touch()
    while time.time() < failed_at + seconds:
        recently = max(failed_at + HOLD_S, time.time() - 3)
        are_served = all(max(served_at(each), default=0) > recently for each in CLIENTS)
        if are_served and drill.poll() is not None:  # A stopping node may end connections late.
            break
        time.sleep(0.5)
    cells = {client: longest_gap(client, failed_at) for client in CLIENTS}
    drill.wait(START_S_MAX)
    report = json.loads(Path("drill.json").read_text())
    for kind, wait in report["client_waits"].items():
        cells[f"drill, {kind}"] = f"{'over ' * wait['outlasted_fault']}{wait['seconds']:.0f}"
    failed = [check["name"] for check in report["checks"] if not check["passed"]]
    return cells | {
        "dead addresses": str(len(report["dead_addresses"])),
        "failed checks": ", ".join(failed) or "none",
        "load": f"{load:.0f}",
    }


if __name__ == "__main__":
    if os.getpid() != 1:
        raise SystemExit("a row needs its own namespaces: run `make bench BENCH=clients`")
    build_machines(Path(sys.argv[1]))
    print(json.dumps(measure(sys.argv[2], sys.argv[3], float(sys.argv[4]))))
