"""Performs a hot upgrade of the node whose admin API the command is connected to.

A new process takes over the node. Its configuration may give the admin API another address, token
or certificate, so the wait for that process has to allow for such changes.
"""

import time
from typing import Any

from meshlb.cli.client import AdminClient
from meshlb.cli.exit_codes import FAULTY_CONFIGURATION, NodeRefusedError
from meshlb.cli.queries import fetch_members, fetch_status
from meshlb.monitoring.decoded_views import decode
from meshlb.version import UPGRADE_PATH
from meshlb.views import NextProcess

REQUIRED_FEATURE_NAME = "events"
"""The name of `wire.versions.REQUIRED_FEATURE` in the admin API."""

UPGRADE_S_MAX = 200.0
"""How long the new process may take to start, and again to be ready."""

OLD_PROCESS_POLL_S = 0.5
"""The pause between checks whether the replaced processes have exited."""

UPGRADE_POLL_S = 0.1
"""The pause between checks whether the new process is ready."""


def upgrade_node(client: AdminClient) -> tuple[Any, AdminClient, str]:
    """Upgrade the node; return its response, a client for the new process, and a description.

    Raises:
        NodeRefusedError: the upgrade has failed, or the new process does not answer.
    """
    refuse_old_members(client)
    # Note the time of the last failed upgrade, to recognise a new failure later.
    previous_failure_at = fetch_status(client).upgrade.failed_at
    try:
        answer = client.send("POST", "/v1/upgrade", timeout_s=UPGRADE_S_MAX)
    except NodeRefusedError as error:
        if not error.faults:
            raise
        # Only the errors of the configuration come as `faults`.
        raise NodeRefusedError(
            error.summary, code=FAULTY_CONFIGURATION, faults=error.faults
        ) from None
    process = decode(NextProcess, answer)
    pid = process.pid
    new_admin_address = process.admin
    deadline = time.monotonic() + UPGRADE_S_MAX
    while time.monotonic() < deadline:
        time.sleep(UPGRADE_POLL_S)
        # The new configuration may move the admin API; after a failed upgrade it has not moved.
        for candidate in (
            client,
            client.for_new_bind_address(new_admin_address) if new_admin_address else None,
        ):
            if not candidate:
                continue
            suffix = _describe_if_ready(
                candidate, pid, previous_failure_at, reached_old_process=candidate is client
            )
            if suffix is not None:
                return answer, candidate, f"process {pid}{suffix}"
    where = f", whose admin API is at {new_admin_address}" if new_admin_address else ""
    raise NodeRefusedError(
        f"no response from the new process {pid}{where}, within {UPGRADE_S_MAX:g} s;"
        " if the node is being drained, the upgrade may still follow"
    )


def refuse_old_members(client: AdminClient) -> None:
    """Raise `NodeRefusedError` if an upgraded node would refuse a live member as too old."""
    names = [
        member.name
        for member in fetch_members(client)
        if member.state == "alive" and REQUIRED_FEATURE_NAME not in member.features
    ]
    if names:
        raise NodeRefusedError(f"the release of {', '.join(names)} is too old; {UPGRADE_PATH}")


def wait_for_old_processes(client: AdminClient) -> None:
    """Return once the processes that upgrades have replaced have exited.

    Such a process keeps running while it has connections that could not be handed over.

    Raises:
        NodeRefusedError: the node refuses the token, or has not answered for `UPGRADE_S_MAX`.
    """
    last_response_at = time.monotonic()
    while True:
        try:
            upgrade = fetch_status(client).upgrade
        except NodeRefusedError as refusal:
            # The admin API is briefly unavailable during a further upgrade.
            if (
                refusal.code == "unauthorized"
                or time.monotonic() > last_response_at + UPGRADE_S_MAX
            ):
                raise
        else:
            last_response_at = time.monotonic()
            # `earlier` lists the replaced processes that are still running.
            if not (upgrade.taking_over or upgrade.earlier):
                return
        time.sleep(OLD_PROCESS_POLL_S)


def _describe_if_ready(
    client: AdminClient, pid: int, previous_failure_at: str | None, *, reached_old_process: bool
) -> str | None:
    """Return None until the new process `pid` is ready, and then text to append to its name.

    The text gives its version, or says why the admin API no longer admits this client.

    Args:
        previous_failure_at: when an upgrade last failed before this one, if ever.
        reached_old_process: whether `client` could reach the old process. Only then does a TLS
            failure prove that there is a new process: at another address, the certificate may
            simply not match.

    Raises:
        NodeRefusedError: the upgrade failed, and the old process keeps running.
    """
    try:
        status = fetch_status(client)
    except NodeRefusedError as refusal:
        if refusal.code == "tls_required" or (refusal.code == "tls_failed" and reached_old_process):
            return ", whose admin API has other TLS settings; check it with `meshlb status`"
        if refusal.code != "unauthorized":
            return None  # The admin API is briefly unavailable during the handover.
        # The old process accepted the token, so this is the new one, with a new configuration.
        return ", whose admin API has another token" if _is_ready(client) else None
    if status.pid == pid and (status.ready or status.drained):
        # The new process has read the configuration again, and may be unable to serve some pools.
        for warning in status.unserved_pools.values():
            client.warn(warning)
        return f", meshlb {status.version}"
    upgrade = status.upgrade
    if upgrade.failed_at not in (None, previous_failure_at):
        raise NodeRefusedError(f"not upgraded, and nothing was lost: {upgrade.reason}")
    return None


def _is_ready(client: AdminClient) -> bool:
    """Return whether the node accepts clients; this request needs no token."""
    try:
        return bool(client.get("/readyz"))
    except NodeRefusedError as refusal:
        # "unfit" means that the node has started, but is too unhealthy to want new clients.
        return refusal.code == "unfit"
