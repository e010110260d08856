"""Gives each process of pytest a network namespace of its own, so that ports cannot collide.

A plain user stays that user, without privileges. Where the kernel refuses, or with
`MESHLB_TEST_NETWORK=shared`, the tests use the machine's network.
"""

import os
import shlex
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from meshlb.net.addresses.namespaces import enter
from meshlb.net.admin_port.local_users import OVERFLOW_UID

MACHINE = "MESHLB_TEST_MACHINE_NETWORK"
"""The variable with the path of the machine's namespace, for processes that have left it."""

SET_UP = """PATH=$PATH:/usr/sbin:/sbin ip -batch - <<END
link set lo up
link add eth0 type veth peer name unused
address add 198.19.255.2/24 dev eth0
address add fd19::2/64 dev eth0 nodad
link set eth0 up
link set unused up
route add default via 198.19.255.1
END
exec "$@"
"""
"""Makes the network of a usual machine, with an address and a route; its cable leads nowhere."""


def user_mapping() -> list[str]:
    """Return the options of `unshare` that give a plain user an id in a new user namespace.

    There, all other users appear with the id of `nobody`, so a node trusts no client with that id.
    `nobody` therefore takes the id of another account, which has a name as some programs require.
    """
    if os.geteuid() != OVERFLOW_UID:
        return ["--map-current-user"]
    return ["--map-user=daemon", "--map-group=daemon"]


def isolated_python(*, may_download: bool) -> str | None:
    """Return a command that runs Python in a new namespace, or None if tests have to share one.

    Only root can return to the machine's network, which tests need that `may_download`.
    """
    is_root = os.geteuid() == 0
    if os.environ.get("MESHLB_TEST_NETWORK") == "shared" or (may_download and not is_root):
        return None
    user = [] if is_root else [*user_mapping(), "--keep-caps"]
    plain = [] if is_root else ["setpriv", "--ambient-caps=-all", "--inh-caps=-all"]
    command = ["unshare", "--net", *user, "sh", "-ec", SET_UP, "-", *plain]
    try:
        subprocess.run([*command, "true"], check=True, capture_output=True)
    except OSError, subprocess.CalledProcessError:
        return None
    os.environ.setdefault(MACHINE, f"/proc/{os.getpid()}/ns/net")
    return shlex.join([*command, sys.executable])


@contextmanager
def machine_network() -> Iterator[None]:
    """Let the children that this thread starts in the block reach package registries."""
    if MACHINE not in os.environ:
        yield
        return
    with open("/proc/thread-self/ns/net") as own, open(os.environ[MACHINE]) as machine:
        enter(machine.fileno())
        try:
            yield
        finally:
            enter(own.fileno())
