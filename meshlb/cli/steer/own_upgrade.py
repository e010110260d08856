"""Upgrades the node whose admin API a command uses, and follows that API if it changes."""

import time
from typing import Any

from meshlb.cli.client import AdminClient
from meshlb.cli.exit_codes import NodeRefusedError
from meshlb.cli.queries import ask_status
from meshlb.monitoring.decoded_views import decode
from meshlb.views import NextProcess

UPGRADE_S_MAX = 200.0
"""How long the new process may take to start, and again to be ready."""

EARLIER_POLL_S = 0.5
UPGRADE_POLL_S = 0.1


def upgrade_node(client: AdminClient) -> tuple[Any, AdminClient, str]:
    """Upgrade the node; return its response, a client for the new process, and a description.

    Raises:
        NodeRefusedError: the upgrade has failed, or the new process does not answer.
    """
    try:
        failed_before = ask_status(client).upgrade.failed_at
    except NodeRefusedError as refusal:
        if refusal.code != "upgrade_needed":  # See `meshlb.admin.earlier_witness`.
            raise
        failed_before = None
    answer = client.send("POST", "/v1/upgrade", timeout_s=UPGRADE_S_MAX)
    process = decode(NextProcess, answer)
    pid = process.pid
    admin = process.admin
    deadline = time.monotonic() + UPGRADE_S_MAX
    while time.monotonic() < deadline:
        time.sleep(UPGRADE_POLL_S)
        # The new configuration may move the admin API; after a failed upgrade it has not moved.
        for known in (client, client.moved_to(admin) if admin else None):
            if not known:
                continue
            version = _version_of(known, pid, failed_before, has_worked=known is client)
            if version is not None:
                return answer, known, f"process {pid}{version}"
    where = f", whose admin API is at {admin}" if admin else ""
    raise NodeRefusedError(
        f"no response from the new process {pid}{where}, within {UPGRADE_S_MAX:g} s;"
        " if the node is being drained, the upgrade may still follow"
    )


def wait_for_earlier(client: AdminClient) -> None:
    """Return once the node has no earlier process.

    Raises:
        NodeRefusedError: the node refuses the token, or has not answered for `UPGRADE_S_MAX`.
    """
    heard_at = time.monotonic()
    while True:
        try:
            upgrade = ask_status(client).upgrade
        except NodeRefusedError as refusal:
            # The admin API is briefly unavailable during a further upgrade.
            if refusal.code == "unauthorized" or time.monotonic() > heard_at + UPGRADE_S_MAX:
                raise
        else:
            heard_at = time.monotonic()
            if not (upgrade.taking_over or upgrade.earlier):
                return
        time.sleep(EARLIER_POLL_S)


def _version_of(
    client: AdminClient, pid: int, failed_before: str | None, *, has_worked: bool
) -> str | None:
    """Return the version of process `pid` as a suffix for the output; None until it is ready.

    `has_worked` says that `client` reached the old process. Only then does a TLS failure prove that
    there is a new process: at another address, the certificate may simply not match.

    Raises:
        NodeRefusedError: the upgrade failed, and the old process keeps running.
    """
    try:
        status = ask_status(client)
    except NodeRefusedError as refusal:
        if refusal.code == "tls_required" or (refusal.code == "tls_failed" and has_worked):
            return ", whose admin API has other TLS settings; check it with `meshlb status`"
        if refusal.code != "unauthorized":
            return None  # The admin API is briefly unavailable during the handover.
        # The old process accepted the token, so this is the new one, with a new configuration.
        return ", whose admin API has another token" if _is_ready(client) else None
    if status.pid == pid and (status.ready or status.drained):
        for sentence in status.unserved_pools.values():  # It has read the file again.
            client.warn(sentence)
        return f", meshlb {status.version}"
    failed = status.upgrade
    if failed.failed_at not in (None, failed_before):
        raise NodeRefusedError(f"not upgraded, and nothing was lost: {failed.reason}")
    return None


def _is_ready(client: AdminClient) -> bool:
    """Return whether the node accepts clients; this request needs no token."""
    try:
        return bool(client.ask("/readyz"))
    except NodeRefusedError as refusal:
        return refusal.code == "unfit"
