"""Keeps the site up for a person, who types commands through small scripts in its folder."""

import http.client
import re
import secrets
import shlex
import time
from contextlib import closing, suppress

from tests.peers.runbooks.site import EARLIER, LATER, LOGIN, THIS, RunbookSite, Server

HELP = """\
lb-1 to lb-3 (10.0.0.1 to 10.0.0.3) are the cluster `shop`; lb-4 (10.0.0.4) is an empty machine.
Root's home has the packages of three releases. In {folder}:

  ./lb-1 'meshlb status'             runs a command as root; without one, it opens a shell
  ./lb-1 'cat f' | ./lb-2 'cat > f'  copies a file
  ./lb-3 'ip address flush eth0; ip address add 10.0.5.3/16 dev eth0; ip route add default dev eth0'
  ./destroy lb-3                     replaces the machine with an empty one
  cat traffic                        shows what the users have noticed
  touch closed                       keeps the users away, until you remove that file
  touch stop                         ends everything, as Ctrl-C does

DNS follows the nodes that are ready. Applications take the password and the CA from the first.
"""

DESTROY = """cd "$(dirname "$0")"
case $1 in lb-[1-4]) ;; *) echo "expected lb-1 to lb-4" >&2; exit 2 ;; esac
touch "$1.lost"
timeout 120 sh -c "while [ -e $1.lost ]; do sleep 0.2; done"
"""


def serve(site: RunbookSite) -> None:
    servers = {each.name: _offer(site, each) for each in (*site.servers, site.empty_server())}
    _script(site, "destroy", DESTROY)
    print(HELP.format(folder=site.folder))
    while not (site.folder / "stop").exists():
        for request in site.folder.glob("lb-[1-4].lost"):
            lost = servers[request.stem]
            site.destroy(lost)
            servers[lost.name] = _offer(site, site.empty_server(lost.name, lost.host.address))
            request.unlink()
        ready = [each for each in servers.values() if _is_ready(site, each)]
        site.traffic.is_closed = (site.folder / "closed").exists()
        site.dns = [each.host.address for each in ready]
        with suppress(OSError, IndexError):
            site.give_credentials(ready[0])
        (site.folder / "traffic").write_text(_report(site))
        time.sleep(1)
    if site.dns:
        site.traffic.visit_all()
    print(_report(site))


def _report(site: RunbookSite) -> str:
    traffic = site.traffic
    return (
        f"DNS: {' '.join(site.dns)}\nvisits: {dict(traffic.counts)}\n"
        f"last failed attempt: {traffic.last_error}\n"
        f"lost sessions: {len(traffic.lost)} of {len(traffic.users)} {traffic.lost[-3:]}\n"
    )


def _offer(site: RunbookSite, server: Server) -> Server:
    for release in (EARLIER, THIS, LATER):
        site.download(server, release)
    shell = shlex.join([*server.entry(), "bash", "-c", LOGIN])
    # Once the machine is gone, its pid may belong to a process of this system.
    mark = server.path(f"/run/{secrets.token_hex()}")
    mark.touch()
    guard = f"test -e {mark} || {{ echo {server.name} is switched off >&2; exit 1; }}"
    _script(site, server.name, f'{guard}\nexec {shell}"${{*:-exec bash}}"\n')
    return server


def _script(site: RunbookSite, name: str, text: str) -> None:
    (site.folder / name).write_text(f"#!/bin/sh\n{text}")
    (site.folder / name).chmod(0o700)


def _is_ready(site: RunbookSite, server: Server) -> bool:
    for address in re.findall(r"inet ([\d.]+)", server.shell("ip address show eth0").stdout):
        with (
            site.users.entered(),
            suppress(OSError, http.client.HTTPException),
            closing(http.client.HTTPConnection(address, 7900, timeout=2)) as connection,
        ):
            connection.request("GET", "/readyz")
            server.host.address = address
            return connection.getresponse().status == 200
    return False
