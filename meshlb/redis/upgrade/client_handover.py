"""Hands Redis clients over from one process of a node to the next, in a hot upgrade.

A client is handed over once it has all its replies. If it is in a blocking command such as BLPOP,
the new process repeats that request. If a request has arrived only in part, the new process reads
the rest. A client whose state cannot be handed over in full is disconnected, as in a restart of
Redis.
"""

import math
from socket import socket
from typing import Any, Final, NamedTuple

import trio

from meshlb.core.consensus.value import Ballot
from meshlb.redis.clients.client import ClientState
from meshlb.redis.clients.draining import DrainMode
from meshlb.redis.commands.dispatch import COMMANDS, look_up_call
from meshlb.redis.commands.running import Call
from meshlb.redis.commands.transactions import keep_checking_missing_keys
from meshlb.redis.protocol.resp import DIALECTS
from meshlb.redis.pubsub.subscriptions import SubscribedName, SubscriptionKind
from meshlb.redis.transactions.snapshot import KeyVersion

STATE_BYTES_MAX: Final = 6 << 10
"""The most that a client's name, subscriptions, transaction and pending request may take together.

The states of all clients have to fit into one message to the next process. A client with a larger
state is disconnected.
"""

_WORD_OVERHEAD_BYTES: Final = 4
"""The overhead that is counted for each subscribed name, and for each argument in a transaction."""
_WATCHED_OVERHEAD_BYTES: Final = 40
"""The overhead that is counted for each watched key, which is sent with its version."""

AGE_MS_MAX: Final = 65_535
"""The highest age of a subscription that is handed over; such a number takes three bytes.

An older subscription counts as older than any message, since messages are kept for only a minute.
"""

PASSWORD_KEY: Final = "password"
"""The key in a handed-over client's state that holds the digest of the password that it gave."""

_COMMAND_WORDS: Final = {
    id(command): name.encode().split(b"|") for name, command in COMMANDS.items()
}
"""The words that name each command, such as `CLIENT ID`, by the `id()` of its `Command`."""


class ParkedClient(NamedTuple):
    """A client on its way between two processes.

    Whoever holds this tuple owns the socket, from which nobody reads meanwhile.
    """

    sock: socket
    state: dict[str, Any]


def can_hand_over(client: ClientState, mode: DrainMode, pending_input: bytes = b"") -> bool:
    """Return whether the next process can take over all of a client's present state.

    Args:
        mode: says whether that process takes over clients.
        pending_input: the input that it would have to parse first.
    """
    transaction = client.transaction
    if not client.is_authenticated or mode < DrainMode.HAND_OVER:
        return False

    names = [name for names in _subscriptions(client).values() for name in names]
    size_bytes = (
        len(client.name)
        + len(pending_input)
        + sum(len(name) + _WORD_OVERHEAD_BYTES for name in names)
        + sum(len(key) + _WATCHED_OVERHEAD_BYTES for _, key in transaction.watched)
    )
    # This first check avoids counting the arguments of a large transaction.
    if size_bytes + transaction.size_bytes > STATE_BYTES_MAX:
        return False
    argument_count = sum(len(call.arguments) for call in transaction.calls)
    return (
        size_bytes + transaction.size_bytes + argument_count * _WORD_OVERHEAD_BYTES
        <= STATE_BYTES_MAX
    )


def _subscriptions(client: ClientState) -> dict[str, list[bytes]]:
    """Return the client's subscribed names by kind; cut short if they are too many to hand over."""
    if not client.has_subscriptions:
        return {}
    # This many names already exceed the limit, so there is no need to list more.
    limit = STATE_BYTES_MAX // _WORD_OVERHEAD_BYTES + 1
    return {kind.name: client.subscribed_names(kind, limit) for kind in SubscriptionKind}


def _recent_ages_ms(client: ClientState, now: float) -> dict[str, list[int]]:
    """Return the ages of the client's recent subscriptions, which are the last of their kind."""
    ages_ms = {}
    for kind, texts in _subscriptions(client).items():
        names = [SubscribedName(SubscriptionKind[kind], text) for text in texts]
        ages_s = [now - client.hub.subscriptions.subscribed_at(client, name) for name in names]
        ages_ms[kind] = [math.ceil(age_s * 1000) for age_s in ages_s if age_s * 1000 <= AGE_MS_MAX]
    return ages_ms


def state_of(client: ClientState, pending_input: bytes) -> dict[str, Any]:
    """Return a client's state for the next process; `pending_input` is the input to parse first."""
    now = client.hub.now()
    transaction = client.transaction
    return {
        "number": client.number,
        "name": client.name,
        PASSWORD_KEY: client.login_digest,
        "version": client.dialect.version,
        "database": 0 if client.keyspace is None else client.keyspace.number,
        "begun": pending_input,
        "has_waited": client.has_blocked,
        "waited_s": client.blocked_s,
        "subscriptions": _subscriptions(client),
        "subscription_ages": (now, _recent_ages_ms(client, now)),
        "has_scripts": True,  # 0.10.0 otherwise disconnects a client that calls an unknown script.
        "multi": transaction.is_open,
        # A command was refused after MULTI, so EXEC will fail.
        "faulty": transaction.is_faulty,
        "queued": [_COMMAND_WORDS[id(call.command)] + call.arguments for call in transaction.calls],
        "watched": [
            (*database_and_key, version.version, version.exists)
            for database_and_key, version in transaction.watched.items()
        ],
    }


def restore(client: ClientState, state: dict[str, Any]) -> bytes:
    """Restore a client's state from another process, and return the input to parse first.

    If this process cannot serve the client as the other one did, it sets `client.is_leaving`, which
    ends the connection.
    """
    client.number = state["number"]
    client.name = state["name"]
    client.dialect = DIALECTS[state["version"]]
    client.is_authenticated = True  # Only clients that have logged in are handed over.
    client.blocked_s = state["waited_s"]
    client.login_digest = state.get(PASSWORD_KEY, client.login_digest)
    client.has_blocked = state["has_waited"]
    if client.keyspace is not None:
        client.keyspace = client.keyspace.database(state["database"])
    _restore_transaction(client, state)
    _restore_subscriptions(client, state)
    pending_input: bytes = state["begun"]
    return pending_input


def _restore_subscriptions(client: ClientState, state: dict[str, Any]) -> None:
    parked_at, ages_ms = state["subscription_ages"]
    for kind_name, texts in state["subscriptions"].items():
        kind = SubscriptionKind[kind_name]
        if texts and client.subscribe_now(kind, texts) is None:
            # The memory limit is reached; the client must not wait for messages in vain.
            client.is_leaving = True
            continue
        recent = [parked_at - age_ms / 1000 for age_ms in ages_ms.get(kind_name, ())]
        times = [-math.inf] * (len(texts) - len(recent)) + recent
        for text, subscribed_at in zip(texts, times, strict=True):
            client.hub.subscriptions.backdate(client, SubscribedName(kind, text), subscribed_at)


def _restore_transaction(client: ClientState, state: dict[str, Any]) -> None:
    transaction = client.transaction
    transaction.is_open = state.get("multi", False)
    transaction.is_faulty = state.get("faulty", False)
    # The ballot is the key's version in the cluster's consensus, as it was at the time of WATCH.
    for database, key, ballot, exists in state.get("watched", ()):
        transaction.watched[database, key] = KeyVersion(
            ballot and Ballot(*ballot), exists, trio.current_time()
        )
    keep_checking_missing_keys(client)
    for request in state.get("queued", ()):
        if isinstance(call := look_up_call(client, request), Call):
            transaction.queue(call, call.arguments)
        else:
            client.is_leaving = True  # This release lacks the command.
    if transaction.has_begun and client.keyspace is None:
        client.is_leaving = True  # The node no longer stores values.
