"""Commands about the connection and the server, such as PING, AUTH, HELLO, CLIENT and INFO.

The numbers after a command's name are its minimum and maximum number of arguments. `no_auth` allows
a command before the login, `for_subscribers` allows it in subscriber mode, and with
`is_queued=False` it runs immediately even after MULTI.
"""

import time
from operator import attrgetter
from typing import Final

from meshlb import __version__
from meshlb.core.clock.restart import DRIFT_MS
from meshlb.redis.clients.client import USER, ClientState
from meshlb.redis.commands.table import MANY, CommandTable
from meshlb.redis.keys.changes import CommandError
from meshlb.redis.keys.keyspace import DATABASES
from meshlb.redis.protocol.numbers import integer
from meshlb.redis.protocol.options import options_in
from meshlb.redis.protocol.replies import OK, ErrorReply, Reply, StatusReply, TextReply
from meshlb.redis.protocol.resp import DIALECTS, Request

REDIS_VERSION: Final = "7.0.0"
"""The version of Redis that is reported; clients derive from it which commands they can use."""

EXCERPT_BYTES_MAX: Final = 128
"""How much of a client's argument is quoted in an error message."""

_BAD_NAME: Final = ErrorReply(
    "ERR Client names cannot contain spaces, newlines or special characters."
)
_BAD_PASSWORD: Final = ErrorReply("WRONGPASS invalid username-password pair or user is disabled.")

_UNKNOWN_ADDRESS: Final = "?:0"
"""The address that CLIENT LIST shows for every client.

Redis writes this if it does not know the address. The workers of the job queue `rq` need the field
to be present.
"""

COMMANDS: Final = CommandTable()


def excerpt_for_error(argument: bytes) -> str:
    """Return the start of a client's argument as text, to be quoted in an error message."""
    return argument[:EXCERPT_BYTES_MAX].decode(errors="replace")


@COMMANDS.command("PING", 0, 1, for_subscribers=True)
def _ping(client: ClientState, arguments: Request) -> Reply:
    if client.is_in_subscriber_mode:
        # In subscriber mode, Redis answers with an array that looks like a published message.
        return [b"pong", b"".join(arguments)]
    return arguments[0] if arguments else StatusReply("PONG")


COMMANDS.command("ECHO", 1)(lambda client, arguments: arguments[0])


def time_of_day(cluster_date_ms: int | None) -> Reply:
    """Return the reply of TIME: the seconds since 1970, and the microseconds within the second.

    Clients compute expiry times from it, so it has to agree with the cluster's date, if the node
    has one. The wall clock is used while it does agree, because only that has microseconds.
    """
    now_us = time.time_ns() // 1_000
    if cluster_date_ms is not None and abs(now_us // 1_000 - cluster_date_ms) > DRIFT_MS:
        now_us = cluster_date_ms * 1_000
    return [b"%d" % part for part in divmod(now_us, 1_000_000)]


@COMMANDS.command("TIME")
def _time(client: ClientState, arguments: Request) -> Reply:
    return time_of_day(None if client.keyspace is None else client.keyspace.clock_ms())


@COMMANDS.command("AUTH", 1, 2, no_auth=True)
def _auth(client: ClientState, arguments: Request) -> Reply:
    if client.needs_no_password and len(arguments) == 1:
        return ErrorReply(
            "ERR AUTH <password> called without any password configured for the default user. "
            "Are you sure your configuration is correct?"
        )
    user, password = arguments if len(arguments) > 1 else (USER, arguments[0])
    return OK if client.log_in(user, password) else _refuse_login(client, _BAD_PASSWORD)


def _refuse_login(client: ClientState, reply: ErrorReply) -> ErrorReply:
    client.counters.logins_refused += 1
    return reply


@COMMANDS.command("HELLO", 0, MANY, no_auth=True)
def _hello(client: ClientState, arguments: Request) -> Reply:
    # Without arguments, HELLO keeps the current version of the protocol.
    version, *options = arguments or [b"%d" % client.dialect.version]
    if not version.isdigit():
        return ErrorReply("ERR Protocol version is not an integer or out of range")
    # The slice is for `int`, which raises an error for thousands of digits.
    dialect = DIALECTS.get(int(version[:EXCERPT_BYTES_MAX]))
    if dialect is None:
        return ErrorReply("NOPROTO unsupported protocol version")

    name = client.name  # It is kept unless the option SETNAME replaces it.
    parsed_count = 0
    for option in options_in(options, {b"AUTH": 2, b"SETNAME": 1}):
        match option:
            case [b"AUTH", user, password]:
                if not client.log_in(user, password):
                    return _refuse_login(client, _BAD_PASSWORD)
            case [b"SETNAME", name]:
                if not _is_valid_client_name(name):
                    return _BAD_NAME
            case _:
                return ErrorReply(
                    f"ERR Syntax error in HELLO option '{excerpt_for_error(options[parsed_count])}'"
                )
        parsed_count += len(option)

    if not client.is_authenticated:
        client.counters.logins_refused += 1
        return ErrorReply(
            "NOAUTH HELLO must be called with the client already authenticated, otherwise the "
            "HELLO <proto> AUTH <user> <pass> option can be used to authenticate the client and "
            "select the RESP protocol version at the same time"
        )

    client.dialect = dialect
    client.name = name
    return {
        b"server": b"meshlb",
        b"version": REDIS_VERSION.encode(),
        b"proto": dialect.version,
        b"id": client.number,
        b"mode": b"standalone",
        b"role": b"master",
        b"modules": [],
    }


@COMMANDS.command("SELECT", 1)
def _select(client: ClientState, arguments: Request) -> Reply:
    try:
        number = integer(arguments[0])
    except CommandError as error:
        return ErrorReply(error)
    # A node without a keyspace offers only publish and subscribe, and accepts only database 0.
    database_count = 1 if client.keyspace is None else DATABASES
    if not 0 <= number < database_count:
        return ErrorReply("ERR DB index is out of range")
    if client.keyspace is not None:
        client.keyspace = client.keyspace.database(number)
    return OK


@COMMANDS.command("QUIT", 0, MANY, no_auth=True, for_subscribers=True, is_queued=False)
def _quit(client: ClientState, arguments: Request) -> Reply:
    client.is_leaving = True
    return OK


@COMMANDS.command("RESET", no_auth=True, for_subscribers=True, is_queued=False)
async def _reset(client: ClientState, arguments: Request) -> Reply:
    await client.reset()
    return StatusReply("RESET")


@COMMANDS.command("CLIENT|SETNAME", 1)
def _set_name(client: ClientState, arguments: Request) -> Reply:
    if not _is_valid_client_name(arguments[0]):
        return _BAD_NAME
    client.name = arguments[0]
    return OK


def _is_valid_client_name(name: bytes) -> bool:
    return all(ord("!") <= char <= ord("~") for char in name)


COMMANDS.command("CLIENT|GETNAME")(lambda client, arguments: client.name or None)
COMMANDS.command("CLIENT|ID")(lambda client, arguments: client.number)
COMMANDS.command("CLIENT|SETINFO", 2)(lambda client, arguments: OK)


def _client_info_line(client: ClientState) -> str:
    """Return the line that describes a client in CLIENT LIST and CLIENT INFO."""
    database = 0 if client.keyspace is None else client.keyspace.number
    version = client.dialect.version
    name = client.name.decode()
    first_fields = f"id={client.number} addr={_UNKNOWN_ADDRESS} name={name} db={database}"
    return f"{first_fields} user={USER.decode()} resp={version}\n"


@COMMANDS.command("CLIENT|LIST")
def _list_clients(client: ClientState, arguments: Request) -> Reply:
    """List the clients of this node; job queues find their workers here, by their names."""
    # The hub, the node's publish and subscribe, lists all clients, even without subscriptions.
    clients = [
        subscriber for subscriber in client.hub.clients if isinstance(subscriber, ClientState)
    ]
    return TextReply("".join(map(_client_info_line, sorted(clients, key=attrgetter("number")))))


COMMANDS.command("CLIENT|INFO")(lambda client, arguments: TextReply(_client_info_line(client)))


@COMMANDS.command("INFO", 0, MANY)
def _info(client: ClientState, arguments: Request) -> Reply:
    """Report whether the server is ready, for clients, and the node's counters, for monitoring."""
    counters = client.counters
    sections: dict[str, dict[str, object]] = {
        "Server": {
            "redis_version": REDIS_VERSION,
            "redis_mode": "standalone",
            "meshlb_version": __version__,
            "uptime_in_seconds": int(time.monotonic() - counters.started_at),
        },
        "Clients": {"connected_clients": counters.clients, "blocked_clients": counters.waiting},
        "Persistence": {"loading": 0},
        "Stats": {
            "total_connections_received": counters.connections,
            "total_commands_processed": counters.commands,
        },
        "Replication": {"role": "master"},
    }
    if client.keyspace is not None:
        sections["Memory"] = {
            "used_memory": client.keyspace.values.size_bytes,
            "maxmemory": client.keyspace.values.room_bytes,
            "maxmemory_policy": "noeviction",
        }

    lines = [
        line
        for section, fields in sections.items()
        for line in (f"# {section}", *(f"{name}:{value}" for name, value in fields.items()), "")
    ]
    return TextReply("\r\n".join(lines))


# COMMAND describes no commands, because client libraries work without those descriptions.
COMMANDS.command("COMMAND", 0, MANY)(lambda client, arguments: [])
