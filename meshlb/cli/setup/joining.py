"""The commands that set up the first node of a cluster and further ones: init, invite, join.

`init` writes the first node's files, and `invite` prints a token. With that token, `join` fetches
the files of a member (a node that is already in the cluster), and replaces that member's addresses
and name with this machine's. Such settings are in the per-node file `own.toml`, unless an operator
has moved them into `node.toml`, which all nodes share. `meshlb run` needs nothing but the resulting
files.

A member's files arrive as `InvitationFiles`: `content` has each file's mode and bytes by name,
`config` names the main file, and `own` is the member's host.
"""

import base64
import ipaddress
import json
import os
import re
import socket
import time
import tomllib
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

import click

from meshlb.cli import json_result
from meshlb.cli.client import AdminClient
from meshlb.cli.exit_codes import (
    FAULTY_CONFIGURATION,
    CommandUsageError,
    NodeRefusedError,
    echo,
    file_error,
)
from meshlb.cli.options import secret_argument, take_addresses_option
from meshlb.cli.pair_wording import describe_casting_vote
from meshlb.cli.setup.authority import CA_FILE, ISSUER_FILE, authority_files
from meshlb.cli.setup.new_node import (
    advice_for_unreachable_node,
    has_systemd_unit,
    new_node,
    refuse_if_node_exists,
)
from meshlb.cli.setup.node_files import (
    CONFIG_FILE,
    DEFAULT_FOLDER,
    ENVIRONMENT_FILE,
    PUBLIC_MODE,
    PUSHED_MODE,
    SECRET_MODE,
    Files,
)
from meshlb.cli.setup.starter_config import listener_and_pool, toml_string
from meshlb.files.foreign_paths import open_to_read
from meshlb.model import CLUSTER_SECRET_BYTES, Address
from meshlb.text.host_port import in_brackets, split_port
lazy from meshlb.admin.commands.invitations import (
    InvitationError,
    InvitationFiles,
    JoinToken,
    decrypt_files,
    make_proof,
)
lazy from meshlb.cli.setup import config_editing, machine_options, renumbering, site_addresses
lazy from meshlb.cli.setup.config_editing import Renumbering, option_line, with_option
lazy from meshlb.cli.setup.machine_options import (
    warn_of_copied_addresses,
    warn_of_copied_options,
    without_local_backends,
)
lazy from meshlb.cli.setup.site_addresses import (
    check_floating_unused,
    print_dns_records,
    print_ports,
)
lazy from meshlb.config import Settings, includes, json_schema, load, paths
lazy from meshlb.config.attached_files import unpushed_redis_tls_files
lazy from meshlb.config.changes import OPTIONS_COPIED_TO_WITNESS
lazy from meshlb.config.credential_files import known_revoked
lazy from meshlb.config.dns_command import OPTION
lazy from meshlb.config.json_schema import SCHEMA_DIRECTIVE
lazy from meshlb.config.own_file import merge_own_document
lazy from meshlb.config.paths import OptionPath
lazy from meshlb.config.state_folder import with_state_folder
lazy from meshlb.errors import ConfigError
lazy from meshlb.text.saved_files import text_of

CLUSTER_PORT: Final = 7946

SHARED_CONFIG_TEMPLATE: Final = """\
# The configuration that all nodes share. `meshlb check FILE` lists its errors, `meshlb push FILE`
# applies it on all nodes, and `meshlb options` explains every option.

[node]
own_file = "own.toml"    # settings that differ from node to node
data_dir = "{data_dir}"    # sessions are saved here, and survive a restart
watch_certificates = true    # renewed certificate files are used without a reload

[cluster]
name = "{name}"
join = ["{address}:7946"]    # some members; the others are found automatically
secrets_file = "secret"
{floating}
[admin]
token_file = "token"
{tls}
"""

TLS_LINE: Final = f'tls = {{ issuer_file = "{ISSUER_FILE}" }}    # clients trust {CA_FILE}\n'

FLOATING_TEMPLATE: Final = "addresses = {}    # floating: they move to live nodes\n"
"""The line for floating addresses, which are virtual IPs."""

IPV6_LISTENER_TEMPLATE: Final = """\
[[listener]]
name = "web6"
bind = "[::]:{port}"
pool = "app"

"""

REDIS_TEMPLATE: Final = """\
[redis]
bind = "{wildcard}:6379"
password_file = "redis-password"
{tls}
"""

OWN_FILE_TEMPLATE: Final = """\
# Settings for this node only. `meshlb reload` applies most changes; some, such as `zone`, need
# `meshlb upgrade`.

[cluster]
bind = "{address}:7946"    # where members reach it

[admin]
bind = "{address}:7900"    # for commands and metrics
"""

ENVIRONMENT_TEMPLATE: Final = """\
MESHLB_ADMIN=https://{address}:7900
MESHLB_TOKEN_FILE={folder}/token
MESHLB_ADMIN_CA={folder}/ca.pem
"""
"""The `environment` file, which tells commands how to reach the node."""

WITNESS_TEMPLATE: Final = """\
# A witness: it votes, so that a cluster of two nodes survives the loss of one. It serves no
# clients.

[node]
data_dir = "{data_dir}"
watch_certificates = true

[cluster]
witness = true
bind = "{bind}"    # where members reach it
"""

SEEDS_MAX: Final = 7
"""The most members that a new node lists in `cluster.join`, as its first contacts."""

folder_option = click.option(
    "--folder",
    type=click.Path(path_type=Path),
    default=DEFAULT_FOLDER,
    callback=lambda _context, _option, folder: folder.absolute(),
    show_default=True,
    help="The folder for the node's configuration files.",
)
address_option = click.option(
    "--address",
    help="The IP address at which other members reach this machine. Default: detected from its"
    " routes.",
)


@click.command()
@folder_option
@address_option
@click.option("--name", default="meshlb", show_default=True, help="The name of the cluster.")
@click.option(
    "--listen",
    "port",
    type=click.IntRange(1, 65535),
    default=80,
    show_default=True,
    help="The port for clients.",
)
@click.option(
    "--backend",
    "backends",
    multiple=True,
    required=True,
    metavar="HOST:PORT",
    help="The address of a backend; repeat it for each one.",
)
@click.option(
    "--health", metavar="PATH", help="A path that returns 200 while a backend is healthy."
)
@click.option(
    "--floating",
    multiple=True,
    metavar="ADDRESS",
    help="An unused IP address in the nodes' network, which always moves to a live node. For DNS"
    " round robin, repeat it for each node that you plan. Most clouds do not let addresses move.",
)
@take_addresses_option
@click.option("--tls", is_flag=True, help="Encrypt the Redis port too, like the admin API.")
@click.option("--redis", is_flag=True, help="Serve Redis clients at port 6379, with a password.")
@json_result.json_option
def init(
    folder: Path,
    address: str | None,
    name: str,
    port: int,
    backends: Sequence[str],
    health: str | None,
    floating: Sequence[str],
    *,
    take_addresses: bool,
    tls: bool,
    redis: bool,
) -> None:
    """Set up the first node of a cluster on this machine.

    Writes its configuration and secrets, starts it if the systemd unit is installed, and prints the
    DNS records to create and the command to run on the next machine. The admin API uses TLS, with a
    CA that is made for this cluster.
    """
    refuse_if_node_exists(folder)
    _check_option("name", ("cluster", "name"), name)
    _check_option("health", ("pool", "app", "health", "path"), health)
    _check_option("backend", ("pool", "app", "backend", 0, "address"), *backends)
    _check_option("floating", ("cluster", "addresses", 0), *floating)
    check_floating_unused(floating, take_addresses=take_addresses)

    local_ip = _local_ip(address)
    wildcard = "[::]" if ":" in local_ip else "0.0.0.0"
    text = (
        SCHEMA_DIRECTIVE
        + SHARED_CONFIG_TEMPLATE.format(
            data_dir="/var/lib/meshlb" if folder == DEFAULT_FOLDER else "data",
            name=name,
            address=local_ip,
            floating=FLOATING_TEMPLATE.format(json.dumps(floating)) if floating else "",
            tls=TLS_LINE,
        )
        + (REDIS_TEMPLATE.format(wildcard=wildcard, tls=TLS_LINE if tls else "") if redis else "")
        # The starter listener binds only IPv4, so an IPv6 address needs a second one.
        + (
            IPV6_LISTENER_TEMPLATE.format(port=port)
            if any(":" in ip for ip in (local_ip, *floating))
            else ""
        )
        + listener_and_pool(
            f"0.0.0.0:{port}",
            backends,
            pool_lines=[f"health = {{ path = {toml_string(health)} }}"] if health else [],
        )
    )

    files = _first_node_files(folder, text, local_ip, redis=redis)
    # The block runs before the files are put in place, so an error there writes nothing.
    with new_node(folder, files) as settings:
        token = _make_join_token(folder / CONFIG_FILE, settings)
    echo(f"Clients such as Prometheus need the CA in {folder / CA_FILE}.", err=True)
    print_ports(settings)
    print_dns_records(settings, local_ip)
    _print_invitation(token)
    if redis:
        first = "the one whose name sorts first"
        echo(f"With only two nodes: {describe_casting_vote(first)}.", err=True)


def _print_invitation(token: str) -> None:
    # Shells run `echo` themselves, so the token is in no process's arguments.
    text = f"On the next machine:\n\n    echo {token} | meshlb join -\n\n"
    json_result.print_or_add(text, token=token)
    click.echo(
        "The token is valid for an hour; keep it as secret as a password. A cluster of two nodes"
        " survives the loss of either only with a witness: run the same command with"
        " `--witness` on any small third machine.",
        err=True,
    )


def _first_node_files(
    folder: Path, text: str, local_ip: str, *, redis: bool
) -> dict[str, tuple[int, bytes]]:
    """Return the mode and the content of each file of a node with the configuration `text`."""
    environment = ENVIRONMENT_TEMPLATE.format(address=local_ip, folder=folder)
    files = {
        "secret": (SECRET_MODE, _read_or_make_secret(folder / "secret")),
        "token": (SECRET_MODE, _read_or_make_secret(folder / "token")),
        ENVIRONMENT_FILE: (PUBLIC_MODE, environment.encode()),
        CONFIG_FILE: (PUSHED_MODE, text.encode()),
        "own.toml": (SECRET_MODE, OWN_FILE_TEMPLATE.format(address=local_ip).encode()),
        **authority_files(folder),
    }
    if redis:
        files["redis-password"] = (
            SECRET_MODE,
            _read_or_make_secret(folder / "redis-password", is_for_urls=True),
        )
    return files


@click.command()
@folder_option
@json_result.json_option
def invite(folder: Path) -> None:
    """Print a token for `meshlb join`.

    It is valid for an hour. Keep it as secret as a password: it gives access to the node's files.
    """
    config = folder / CONFIG_FILE
    if not os.path.exists(config):
        raise CommandUsageError(
            f"{config}: there is no such file; {advice_for_unreachable_node(folder)}"
        )
    try:
        token = _make_join_token(config, load(config))
    except ConfigError as error:
        raise NodeRefusedError("", code=FAULTY_CONFIGURATION, faults=error.faults) from None
    json_result.print_or_add(f"{token}\n", token=token)


@click.command()
@folder_option
@address_option
@click.option(
    "--witness",
    is_flag=True,
    envvar="MESHLB_WITNESS",
    help="Join as a witness, which votes but serves no clients.",
)
@click.option(
    "--renumber",
    is_flag=True,
    help="Follow machines to new IP addresses, given as OLD=NEW in place of TOKEN. Run the same"
    " line on every machine once it has its new address; its node is restarted.",
)
@click.argument("words", metavar="TOKEN", nargs=-1, required=True, envvar="MESHLB_JOIN")
@json_result.json_option
def join(
    folder: Path, address: str | None, words: Sequence[str], *, witness: bool, renumber: bool
) -> None:
    """Join this machine to the cluster that issued TOKEN.

    The machine gets its files from a member, and puts its own name and addresses into them; a file
    that all nodes share stays unchanged. If machines have certificates and keys of their own, as
    for `[cluster.tls]`, put them into the folder first. If the member has further addresses, such
    as a public one, add OLD=NEW after TOKEN for each: the member's address, and this machine's.

    Other users of the machine can see arguments, so `-` reads TOKEN from standard input, and
    without TOKEN it is taken from $MESHLB_JOIN.

    With --witness the node only votes, so that a cluster of two nodes survives the loss of one. Any
    small machine will do for that.
    """
    if renumber:
        if address is not None:
            raise CommandUsageError("--renumber takes OLD=NEW, and no --address")
        renumbering.renumber(folder, words)
        return
    pairs = words[1:]
    are_all_pairs = all("=" in word for word in pairs)  # Only OLD=NEW may follow the token.
    if not are_all_pairs or (witness and pairs):  # A witness takes the token alone.
        raise CommandUsageError("expected one TOKEN, or --renumber with pairs of addresses")
    changes = renumbering.parse_pairs(pairs)
    refuse_if_node_exists(folder)

    # Fetch the member's files. The request proves that we have the token's key without revealing
    # it, and the response is encrypted with that key.
    try:
        invitation = JoinToken.parse(secret_argument(None, None, words[0]) or "")
        if invitation.until < time.time():
            raise InvitationError("the token has expired; `meshlb invite` prints a new one")
        sealed = _request_files(invitation.members, invitation.until, make_proof(invitation.key))
        files = decrypt_files(sealed, invitation.key)
    except InvitationError as error:
        raise NodeRefusedError(str(error)) from None

    local_ip = _local_ip(address, to=urlsplit(invitation.members[0]).hostname)
    if witness:
        with new_node(folder, dict(_witness_files(files, local_ip, folder))) as settings:
            site_addresses.print_ports(settings)
        echo(
            f"this machine is a witness of {invitation.cluster}; `meshlb members` lists the members"
        )
        return
    adapted_files = _adapt_member_files(files, local_ip, folder, is_first=False, changes=changes)
    with new_node(folder, adapted_files) as settings:
        # Such options, like `node.zone`, may or may not be right for this machine.
        machine_options.warn_of_copied_options(files, folder)
        _refuse_duplicate_name(
            files, settings.node.name, local_ip, will_start=has_systemd_unit(folder / CONFIG_FILE)
        )
        # Print the ports before the node starts: its start waits for members, which a firewall
        # may block.
        site_addresses.print_ports(settings)
    echo(f"this machine is a node of {invitation.cluster}; `meshlb members` lists the members")
    _warn_of_casting_vote(settings, files)
    site_addresses.print_dns_records(settings, local_ip)


def _warn_of_casting_vote(settings: Settings, files: InvitationFiles) -> None:
    """Name the node that Redis clients will depend on, if this machine completes a pair."""
    names = {settings.node.name, *(name for name, _ in files.members)}
    has_casting_vote = settings.cluster is not None and settings.cluster.mode == "safe"
    if len(names) == 2 and has_casting_vote and settings.redis and settings.redis.sessions:
        echo(f"The cluster has two nodes: {describe_casting_vote(min(names))}.", err=True)


def init_from_member_files(
    files: InvitationFiles, folder: Path, address: str | None, changes: Renumbering
) -> None:
    """Set up the first node of a cluster with the files of a member that no longer exists.

    This is how a backup is restored. `files.own` is the address that the member had.
    """
    local_ip = _local_ip(address, to=files.own)
    copies = _adapt_member_files(files, local_ip, folder, is_first=True, changes=changes)
    with new_node(folder, copies, is_restore=True):
        warn_of_copied_options(files, folder, "dns.addresses")


def _adapt_member_files(
    files: InvitationFiles,
    local_ip: str,
    folder: Path,
    *,
    is_first: bool,
    changes: Renumbering = frozendict(),
) -> Files:
    """Return a member's files, adapted to this machine with the address `local_ip`.

    Args:
        is_first: whether the cluster is being restored, so that there is no member to contact.
        changes: further addresses of the member, each mapped to that of this machine.
    """
    own_file = files.own_file_name(folder)
    local_key_files = _local_key_files(files, folder)
    member_ip = in_brackets(files.own)
    port = _cluster_port(files, own_file)

    def adapted(name: str, text: str) -> str:
        if name == ENVIRONMENT_FILE:
            text = _with_admin_address_replaced(text, member_ip, local_ip, changes)
            text = _with_admin_at(local_ip, text)
            return _with_local_paths(folder, text, files)
        text = config_editing.with_own_addresses(text, changes)
        if name == own_file:
            text = config_editing.adapt_own_file(text, member_ip, local_ip, socket.gethostname())
        # `cluster.size` counted the nodes with which the cluster first started.
        text = config_editing.with_option(text, "cluster.size", None)
        if is_first:
            return config_editing.with_option(text, "cluster.join", [f"{local_ip}:{port}"])
        warn_of_copied_addresses(name, text, local_ip, changes)
        text = without_local_backends(files, name, text)
        return config_editing.with_seeds(text, _seeds(files, port), replace_generated=True)

    copies = {}
    for name, (mode, content) in files.content.items():
        if name in (*local_key_files, json_schema.FILE_NAME):
            continue  # A backup may have these, but they must not be copied.
        new_content = _without_dns_command(name, content)
        # The shared configuration stays unchanged, unless it has the per-node settings too, or
        # there is no other node.
        if name in (own_file, ENVIRONMENT_FILE) or (is_first and name == files.config):
            with suppress(ValueError):  # Invalid TOML is reported when the new files are loaded.
                new_content = adapted(name, text_of(Path(name), new_content)).encode()
        if name == files.config:
            copies[CONFIG_FILE] = PUSHED_MODE, new_content
        elif name in (CA_FILE, ENVIRONMENT_FILE):  # Clients may need them, so they can stay public.
            copies[name] = (mode & PUBLIC_MODE) | SECRET_MODE, new_content
        else:
            copies[name] = SECRET_MODE, new_content
    return copies


def _local_key_files(files: InvitationFiles, folder: Path) -> set[str]:
    """Return the names of the certificates and keys in `folder` that no copy may replace.

    Raises:
        NodeRefusedError: a file that each machine must have for itself is missing.
    """
    own_keys = files.per_machine_keys(folder)
    _require_key_files(folder, own_keys)
    # Keep the Redis port's certificate and key too, if this machine already has them.
    redis_key_files = unpushed_redis_tls_files(files.document(files.config), folder)
    return own_keys | {name for name in redis_key_files if os.path.exists(folder / name)}


def _cluster_port(files: InvitationFiles, own_file: str) -> str:
    """Return the port of the member's `cluster.bind`, or the default port."""
    # The per-node file comes first, since it takes precedence.
    binds = (paths.find(files.document(name), "cluster.bind") for name in (own_file, files.config))
    return next((split_port(str(bind))[1] for _, bind in chain(*binds)), str(CLUSTER_PORT))


def _with_admin_address_replaced(
    environment: str, member_ip: str, local_ip: str, changes: Renumbering
) -> str:
    """Replace the member's addresses with this machine's in the MESHLB_ADMIN line."""

    def replace_in(line: re.Match[str]) -> str:
        return config_editing.with_address_replaced(
            config_editing.renumbered(line[0], changes), member_ip, local_ip
        )

    return re.sub(r"(?m)^\s*MESHLB_ADMIN\b.*", replace_in, environment)


def _seeds(files: InvitationFiles, port: str) -> list[str]:
    """Return the addresses for `cluster.join`: those of the live members.

    The addresses in the member's files may be out of date. Without a list, use the member's own
    address.
    """
    live = [address for _, address in files.members[:SEEDS_MAX]]
    return live or [f"{in_brackets(files.own)}:{port}"]


def _with_admin_at(local_ip: str, environment: str) -> str:
    """Point MESHLB_ADMIN at this machine, if it still names another host.

    Otherwise a command such as `meshlb leave` would act on the member that sent the files.
    """
    # Group 1 is everything before the host, and group 2 is the host.
    match = re.search(r"""(?m)^(MESHLB_ADMIN=["']?https?://)(\[.*\]|[\w.-]+)""", environment)
    if match is None or match[2] in (local_ip, "localhost", "127.0.0.1", "[::1]"):
        return environment
    echo(
        f"meshlb: warning: commands use {local_ip}, not {match[2]}; see {ENVIRONMENT_FILE}",
        err=True,
    )
    return environment.replace(match[0], match[1] + local_ip)


def _with_local_paths(folder: Path, environment: str, files: InvitationFiles) -> str:
    """Make the variables name this machine's copies of the member's files."""
    for path in re.findall(r"(?m)^MESHLB_\w+=(/.*)$", environment):
        if names := [name for name in files.content if path.endswith(f"/{name}")]:
            # If several names fit the end of the path, the longest is the best match.
            environment = environment.replace(f"={path}\n", f"={folder / max(names, key=len)}\n")
        elif not os.path.exists(path):
            echo(f"meshlb: warning: commands need {path}, which was not copied", err=True)
    return environment


def _require_key_files(folder: Path, own_keys: set[str]) -> None:
    """Refuse to go on unless `folder` has these certificate and key files."""
    if missing := sorted(name for name in own_keys if not os.path.exists(folder / name)):
        raise NodeRefusedError(
            f"each machine has its own {', '.join(missing)}: put those of this one into {folder},"
            " and run this command again. Nothing was written"
        )


def _refuse_duplicate_name(
    files: InvitationFiles, name: str, local_ip: str, *, will_start: bool
) -> None:
    """Refuse a name that a live member already has, as that member would reject this node."""
    for member, address in files.members:
        if member == name and in_brackets(split_port(address)[0]) != local_ip:
            message = (
                f"{address} is already called {name}: give this machine a different name"
                " (`hostnamectl hostname NAME`)"
            )
            # If systemd does not start the node right away, the operator can still change the name.
            if will_start:
                raise NodeRefusedError(
                    f"{message}, and run this command again. Nothing was written"
                )
            echo(f"meshlb: {message}, or set `node.name`", err=True)


def _witness_files(
    files: InvitationFiles, local_ip: str, folder: Path
) -> Iterator[tuple[str, tuple[int, bytes]]]:
    """Yield the files of a witness: a member's cluster settings, and the files that they name.

    Raises:
        NodeRefusedError: the member's files have become invalid since its node read them.
    """
    merged: dict[str, Any] = {}
    try:
        # Merge the shared configuration and the per-node file, which may be the same file.
        for name in dict.fromkeys((files.config, files.own_file_name(folder))):
            merge_own_document(merged, tomllib.loads(text_of(Path(name), files.content[name][1])))
        cluster = merged["cluster"]
        port = split_port(str(cluster["bind"]))[1]
    except ValueError, KeyError:
        message = (
            f"{files.config} of the member at {files.own} is invalid: run `meshlb check` there for"
            " details"
        )
        raise NodeRefusedError(f"{message}. Nothing was written") from None

    seeds = [*cluster.get("join", ()), *_seeds(files, port)]
    text = SCHEMA_DIRECTIVE + WITNESS_TEMPLATE.format(
        data_dir="/var/lib/meshlb" if folder == DEFAULT_FOLDER else "data",
        bind=f"{local_ip}:{port}",
    )
    copied_options = {key: cluster[key] for key in OPTIONS_COPIED_TO_WITNESS if key in cluster}
    for key, value in {**copied_options, "join": list(dict.fromkeys(seeds))}.items():
        text += option_line(key, value)
    yield CONFIG_FILE, (SECRET_MODE, text.encode())

    # Copy the secrets and TLS files that `[cluster]` names, except for per-machine certificates
    # and keys, which have to be here already.
    named_files = (cluster.get("secrets_file"), *dict(cluster.get("tls", {})).values())
    wanted = {
        os.path.normpath(folder / file_name)
        for file_name in named_files
        if isinstance(file_name, str)
    }
    own_keys = files.per_machine_keys(folder)
    _require_key_files(
        folder, {name for name in own_keys if os.path.normpath(folder / name) in wanted}
    )
    for name, (_, content) in files.content.items():
        if os.path.normpath(folder / name) in wanted and name not in own_keys:
            yield name, (SECRET_MODE, content)


def _without_dns_command(name: str, content: bytes) -> bytes:
    """Return a member's file without `node.dns_command`; each machine has to set that itself."""
    if not any(paths.find(includes.parse_or_empty(content), OPTION)):
        return content
    echo(f"`{OPTION}` was not copied; set it in {name} if this node should order certificates")
    return with_option(text_of(Path(name), content), OPTION, None).encode()


def _local_ip(address: str | None, to: str | None = None) -> str:
    """Return `address`, or else the address from which this machine reaches `to`.

    An IPv6 address is returned in brackets, so that a port can follow.

    Raises:
        CommandUsageError: other machines could not reach this one at that address.
    """
    host = (address or source_address(to)).strip("[]")
    try:
        parsed = ipaddress.ip_address(host)
    except ValueError:
        raise CommandUsageError(
            f"--address {host}: expected an IP address of this machine"
        ) from None
    if parsed.is_loopback or parsed.is_unspecified:
        raise CommandUsageError(
            f"--address {host}: other machines cannot reach this one at that address"
        )
    return in_brackets(str(parsed))


def source_address(to: str | None = None) -> str:
    """Return the address by which this machine reaches `to`, or by default the Internet.

    Connecting a UDP socket makes the kernel choose a source address, and sends nothing.

    Raises:
        CommandUsageError: there is no route.
    """
    # 192.0.2.1 is reserved for documentation, so the default route normally applies to it.
    destination = to or "192.0.2.1"
    try:
        with socket.socket(
            socket.AF_INET6 if ":" in destination else socket.AF_INET, socket.SOCK_DGRAM
        ) as sock:
            sock.connect((destination, CLUSTER_PORT))
            return str(sock.getsockname()[0])
    except OSError:
        raise CommandUsageError(
            "cannot detect the address of this machine, as it has no route out; give it with"
            " --address"
        ) from None


def _check_option(option: str, option_path: OptionPath, *values: str | None) -> None:
    """Refuse the values of `--option` that are invalid for the setting at `option_path`."""
    value_type = paths.at(Settings, option_path)
    for text in (value for value in values if value is not None):
        try:
            value_type.read(text, Path())
        except ValueError:
            raise CommandUsageError(f"--{option} {text}: expected {value_type.allowed}") from None


def _make_join_token(config: Path, settings: Settings) -> str:
    """Return a token for `meshlb join`, which names the admin API of the node with `settings`."""
    from meshlb.admin.commands.invitations import invite, inviting_secret, secret_in_use

    cluster = settings.cluster
    admin = settings.admin.bind
    if cluster is None:
        raise NodeRefusedError(f"{config} has no [cluster] that another node could join")
    if isinstance(admin, Address) and admin.host in ("0.0.0.0", "::"):
        # A wildcard would lead the next machine to itself, so name this one as members know it.
        member_host = (cluster.advertise or cluster.bind).host
        if (":" in member_host) != (":" in admin.host):
            raise NodeRefusedError(
                f"{config}: admin.bind has to be an address that the next machine can reach, but"
                f" {admin.host} does not include {member_host}"
            )
        admin = Address(member_host, admin.port)
    if not isinstance(admin, Address) or admin.host.startswith("127.") or admin.host == "::1":
        raise NodeRefusedError(
            f"{config}: admin.bind has to be an address that the next machine can reach"
        )
    settings = with_state_folder(settings, config)
    try:
        # The token is derived from the cluster secret, and from any admin token and cluster TLS
        # key. The files reveal these, so only somebody who already has them can invite.
        secret = inviting_secret(
            secret_in_use(cluster, settings.node.data_dir), settings, known_revoked(settings)
        )
    except ValueError as error:
        raise NodeRefusedError(f"{error}; an invitation needs this file") from None
    return str(invite(cluster.name, secret, [f"http://{admin}"], time.time()))


def _request_files(members: Sequence[str], until: int, proof: str) -> bytes:
    """Return the encrypted files from the first member that sends them.

    Args:
        members: the URLs of the members' admin APIs.
        until: when the token expires, as a Unix time.
        proof: shows that this machine has the token.
    """
    refusal = NodeRefusedError("the token names no member")
    for member in members:
        try:
            client = AdminClient(member, token=None)
            answer = client.get("/v1/invitation", until=str(until), proof=proof)
            return base64.b64decode(answer["sealed"])
        except NodeRefusedError as error:
            refusal = error
            if not error.code:  # The member has not answered.
                refusal = NodeRefusedError(
                    f"{error.message}. Check that its node runs, and that its firewall admits this"
                    f" machine at TCP port {urlsplit(member).port}. All members also need the"
                    f" cluster's port (usually {CLUSTER_PORT}) open for TCP and UDP, and the"
                    " listeners' ports, such as 80, open to clients"
                )
    raise refusal


def _read_or_make_secret(path: Path, *, is_for_urls: bool = False) -> bytes:
    """Return the content of `path`, or a new secret if there is no such file."""
    if not os.path.exists(path):
        secret = os.urandom(CLUSTER_SECRET_BYTES)
        # Base64 may contain `+` and `/`, which are awkward in a `redis://` URL.
        return (secret.hex().encode() if is_for_urls else base64.b64encode(secret)) + b"\n"
    try:
        with open_to_read(path) as file:
            return file.read()
    except OSError as error:
        raise file_error(f"{path}: {error.strerror or error}; nothing was written", error) from None
