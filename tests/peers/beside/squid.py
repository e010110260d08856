"""Sends the same requests to Squid and to a node with its imported file, and compares the results.

    python -m tests.peers.beside.squid FOLDER...

Each folder has a `squid.conf`, and the lists that it names. Everything runs in a network namespace
without a way out, in which every name and address leads to this program, so it needs root. Squid
gets only the directives that decide on access, and no helper but its own for passwords.
"""

import base64
import itertools
import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from meshlb.foreign_syntax.source import UnreadableError
from meshlb.migration.convert import convert

KEPT = re.compile(
    r"\s*(acl|http_port|http_access|http_reply_access|miss_access|cache_peer|cache_peer_access"
    r"|adapted_http_access|always_direct|never_direct|auth_param basic casesensitive)\s"
)
QUIET = """
pid_filename none
access_log none
cache_log /dev/null
cache deny all
pinger_enable off
netdb_filename none
visible_hostname proxy.example
"""
CLIENTS = ("127.0.0.1", "10.1.0.5", "192.168.1.7", "198.51.100.7")
USERS = ("ann", "bob", "Eve")
PUBLIC, BLOCKED, PRIVATE = "11.0.0.1", "11.0.0.2", "10.9.0.1"
ADDRESSES = {b"inside": [PRIVATE], b"mixed": [PUBLIC, PRIVATE], b"loop": ["127.0.0.1"]}
HOSTS = ("www.example", "inside.example", "mixed.example", "loop.example", PUBLIC, BLOCKED, PRIVATE)
SHAPES = (
    *(("CONNECT", port, "") for port in (443, 80, 25)),
    *(("GET", 80, path) for path in ("/", "/a.%45xe")),
    ("POST", 8443, "/"),
)
START_S = 120

Request = tuple[int, str, str, str, tuple[str, int, str]]
"""The proxy's port, the client, its user, the host, and the method with its port and path."""


def answer_names(sock: socket.socket) -> None:
    while True:
        query, peer = sock.recvfrom(512)
        question = query[12 : query.index(0, 12) + 5]
        label, kind = question[1 : 1 + question[0]], question[-3]
        values = [*map(socket.inet_aton, ADDRESSES.get(label, [PUBLIC]))] if kind == 1 else []
        if kind == 12 and label == b"2":
            values = [b"\7blocked\7example\0"]
        records = [b"\xc0\x0c%b\0\0\1\0\0%c%b" % (question[-4:], len(v), v) for v in values]
        header = b"%b\x81\x80\0\1\0%c\0\0\0\0" % (query[:2], len(values))
        sock.sendto(header + question + b"".join(records), peer)


def answer_request(connection: socket.socket) -> None:
    with connection, suppress(OSError):
        if connection.recv(65_536):
            connection.sendall(b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n")


def accept(server: socket.socket) -> None:
    while True:
        threading.Thread(target=answer_request, args=server.accept()[:1], daemon=True).start()


def serve(port: int) -> None:
    with suppress(OSError):  # An earlier file has needed the same port.
        threading.Thread(
            target=accept, args=[socket.create_server(("", port))], daemon=True
        ).start()


def status_of(request: Request) -> int:
    proxy, client, user, host, (method, port, path) = request
    target = f"http://{host}:{port}{path}" if path else f"{host}:{port}"
    lines = [f"{method} {target} HTTP/1.1", f"Host: {host}:{port}"]
    lines += ["Content-Length: 0"] * (method == "POST")
    if user:
        lines.append(
            "Proxy-Authorization: Basic " + base64.b64encode(f"{user}:x".encode()).decode()
        )
    with socket.create_connection(("127.0.0.1", proxy), START_S, (client, 0)) as sock:
        sock.sendall("\r\n".join([*lines, "", ""]).encode())
        return int(sock.recv(4_096)[9:12] or 0)


def statuses(command: list[str], requests: list[Request], folder: Path) -> list[int]:
    log, until = folder / "log", time.monotonic() + START_S
    env = os.environ | {"XDG_STATE_HOME": str(folder.absolute())}
    with (
        log.open("w") as out,
        subprocess.Popen(command, stdout=out, stderr=out, cwd=folder, env=env) as run,
    ):
        try:
            while run.poll() is None and time.monotonic() < until:
                with suppress(ConnectionRefusedError):
                    return [*map(status_of, requests)]
                time.sleep(0.1)
            raise RuntimeError(f"{command[0]} does not start: {log.read_text()[-500:]}")
        finally:
            run.kill()


def for_squid(text: str, folder: Path, users: list[str]) -> Iterator[str]:
    """Yield the lines for Squid, and write the users and the lists that the folder lacks."""
    hashed = subprocess.check_output(["openssl", "passwd", "-apr1", "x"], text=True)
    for line in text.replace("\\\n", "").splitlines():
        if found := re.match(r"\s*auth_param basic program\s+\S*ncsa_auth\s+(\S+)", line):
            file = folder / Path(found[1]).name
            file.write_text("".join(f"{user}:{hashed}" for user in users))
            yield f"auth_param basic program /usr/lib/squid/basic_ncsa_auth {file}"
        elif KEPT.match(line):
            if found := re.match(r'[^#]*?"(.+?)"', line):
                file = folder / Path(found[1]).name
                if not file.exists():
                    file.write_text(".blocked.example\n")
            yield line.replace(found[1], str(file)) if found else line


def compare(folder: Path) -> Counter[str]:
    text = (folder / "squid.conf").read_text(errors="replace")
    users = sorted({*USERS, *re.findall(r"(?m)^acl \S+ proxy_auth ([a-z]+)", text)})
    kept = "\n".join(for_squid(text, folder, users))
    (folder / "kept.conf").write_text(kept + QUIET)
    new = convert(folder / "squid.conf", directory=folder, has_files=True)
    for name, content in {**new.files, "node.toml": new.text}.items():
        (folder / name).write_text(content)
    for port in re.findall(r"cache_peer\s+\S+\s+parent\s+(\d+)", kept):
        serve(int(port))
    named = [*dict.fromkeys(re.findall(r'"\.?([a-z][\w.-]+):\*"', new.text))][:3]
    requests: list[Request] = list(
        itertools.product(
            map(int, re.findall(r'(?m)^bind = ".*:(\d+)"', new.text)),
            CLIENTS,
            ["", *users] if "ncsa_auth" in kept else [""],
            [*HOSTS, *named, *(f"A.{name}." for name in named)],
            SHAPES,
        )
    )
    theirs = statuses(["squid", "-N", "-f", str(folder / "kept.conf")], requests, folder)
    ours = statuses([sys.executable, "-m", "meshlb", "run", "node.toml"], requests, folder)
    results = Counter[str]()
    for request, old, now in zip(requests, theirs, ours, strict=True):
        if (old == 200) == (now == 200):
            results["both allow" if old == 200 else "both refuse"] += 1
        elif old == 200:
            results[f"stricter for {request[3]} ({now})"] += 1
        else:
            results["OPEN"] += 1
            if results["OPEN"] <= 3:
                print(f"Squid answers {old} to {request}")
    noted = {place.line for place, _ in new.notes.each()}
    for number, line in enumerate(text.split("\n"), start=1):
        if re.match(r"(?!auth_param|include)\w", line) and not (
            KEPT.match(line) or number in noted
        ):
            results["SILENT"] += 1
    return results


def run_isolated(folders: list[str], scratch: Path) -> bool:
    assert subprocess.check_output(["ip", "-o", "link", "show", "up"]) == b"", "not a new namespace"
    scratch.chmod(0o755)  # Squid's helper does not run as root.
    (scratch / "resolv.conf").write_text("nameserver 127.0.0.1\n")
    for command in (
        "ip link set lo up",
        "ip route add local 0.0.0.0/0 dev lo",
        "mount -t tmpfs none /dev/shm",
        f"mount --bind {scratch}/resolv.conf /etc/resolv.conf",
    ):
        subprocess.run(command.split(), check=True)
    names = socket.socket(type=socket.SOCK_DGRAM)
    names.bind(("127.0.0.1", 53))
    threading.Thread(target=answer_names, args=[names], daemon=True).start()
    for _, port, _ in SHAPES:
        serve(port)
    is_good = True
    for number, folder in enumerate(folders):
        copy = shutil.copytree(folder, scratch / str(number))
        copy.chmod(0o755)
        try:
            results = compare(copy)
        except (UnreadableError, RuntimeError) as error:
            print(f"{folder}: not compared: {error}", flush=True)
            is_good = False
        else:
            print(f"{folder}: {dict(sorted(results.items()))}", flush=True)
            is_good &= not (results["OPEN"] or results["SILENT"])
    return is_good


if __name__ == "__main__":
    if sys.argv[1:2] != ["--isolated"]:
        again = [sys.executable, "-m", "tests.peers.beside.squid", "--isolated", *sys.argv[1:]]
        os.execvp(
            "unshare",
            ["unshare", "--net", "--mount", "--pid", "--kill-child", "--mount-proc", *again],
        )
    with tempfile.TemporaryDirectory() as place:
        sys.exit(not run_isolated(sys.argv[2:], Path(place)))
