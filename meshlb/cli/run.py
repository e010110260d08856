"""The commands that read a configuration file: `meshlb run` and `meshlb check`.

The modules of a node are imported only when it runs, so that `check` starts quickly.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, NoReturn

import click
lazy import structlog
lazy import trio

from meshlb import fips_mode
from meshlb.cli import json_result
from meshlb.cli.exit_codes import FAULTY_CONFIGURATION, NodeRefusedError, echo
from meshlb.errors import ConfigError, MeshlbError, first_of
lazy from meshlb import native
lazy from meshlb.admin.parts import AdminParts
lazy from meshlb.config import Settings, advice, load, paths, state_folder
lazy from meshlb.config.certificates.dates import cluster_certificate_faults, utc_now
lazy from meshlb.config.checkout import Checkout
lazy from meshlb.config.checks import Document
lazy from meshlb.config.file import ConfigFile
lazy from meshlb.config.loader import read_content
lazy from meshlb.config.state_folder import with_state_folder
lazy from meshlb.lifecycle import process
lazy from meshlb.lifecycle.clock import clock_for
lazy from meshlb.logs import log_output
lazy from meshlb.net.addresses.interfaces import (
    Interfaces,
    interfaces_for,
    permanent_among,
    why_no_interface,
)
lazy from meshlb.node.upgrade.upgrading import report_failed_start
lazy from meshlb.proxy.traces.tracers import sdk_fault
lazy from meshlb.proxy.traces.variables import ignored_variables

CONFIG_PATH_TYPE: Final = click.Path(path_type=Path)
LOG_LEVELS: Final = ("debug", "info", "warning", "error")
LOG_FORMATS: Final = ("auto", "text", "json")


@click.command()
@click.argument("config", type=CONFIG_PATH_TYPE)
@click.option(
    "--log-level",
    type=click.Choice(LOG_LEVELS),
    default="info",
    show_default=True,
    help="The lowest level to log.",
)
@click.option(
    "--log-format",
    type=click.Choice(LOG_FORMATS),
    default="auto",
    show_default=True,
    help="`auto` writes text to a terminal, and JSON elsewhere.",
)
@json_result.json_option
def run(config: Path, log_level: str, log_format: str) -> None:
    """Run a node with the file CONFIG, until SIGTERM or Ctrl-C."""
    log = structlog.get_logger()
    file = ConfigFile(config)
    file.recover()  # Complete a change of the files that was interrupted.
    try:
        settings = file.load()
        # Record these settings as the ones in force.
        file.mark_applied()
    except ConfigError as error:
        # If this is a hot upgrade, tell the old process, which then keeps running.
        report_failed_start(error.faults)
        report(config, error)

    log_output.make_stderr_non_blocking()
    log_output.configure(level=log_level, form=log_format)
    for warning in advice.exposed_secrets(settings, config):
        log.warning("secret file is readable by all users", file=warning)
    for warning in fips_mode.compliance_warnings():
        log.warning("meshlb is not FIPS compliant", warning=warning)
    if not native.is_installed():
        log.warning(
            "the compiled part is not installed: requests take about twice the CPU",
            remedy=native.HOW_TO_COMPILE,
        )
    run_node(settings, file)


def run_node(
    settings: Settings, file: ConfigFile, ready: Callable[[AdminParts], None] | None = None
) -> None:
    """Run a node in this process until it stops; call `ready` once it serves clients.

    `ready` gets the parts of the node that its admin API uses.

    Raises:
        NodeRefusedError: the node could not start, or failed later.
    """
    json_result.note_change()  # Even a start that fails may write to the node's folder.
    try:
        trio.run(
            partial(process.run, settings, file, on_ready=ready), clock=clock_for(settings.cluster)
        )
    except MeshlbError as error:
        raise NodeRefusedError(str(error)) from None
    except BaseExceptionGroup as group:
        expected, unexpected = group.split(MeshlbError)
        if expected is None or unexpected is not None:
            raise  # An unexpected error is among them, so show the whole traceback.
        raise NodeRefusedError(str(first_of(expected))) from None


@click.command()
@click.argument("config", type=CONFIG_PATH_TYPE)
@click.option(
    "--folder",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="Check CONFIG as if it were in this folder, such as /etc/meshlb.",
)
@click.option(
    "--checkout",
    "is_checkout",
    is_flag=True,
    help="Check away from a node, as in CI: only name the files that are absent, such as"
    " credentials and the `own_file`, and skip the checks of this machine.",
)
@json_result.json_option
def check(config: Path, folder: Path | None, is_checkout: bool) -> None:
    """Check the configuration file CONFIG and list all its errors.

    The exit code is 2 if there are any. Opens no ports, so it is safe while a node runs.
    """
    try:
        content = read_content(config.absolute())
    except ValueError as error:
        report(config, ConfigError([str(error)]))

    path = folder / config.name if folder else config
    # A `Checkout` collects the names of missing files, which are then not errors.
    checkout = Checkout() if is_checkout else None
    try:
        extra_check = None if checkout else _startup_faults
        settings = load(path, content, extra_check=extra_check, checkout=checkout)
    except ConfigError as error:
        report(config, error)

    if checkout is not None:
        absent = ", ".join(sorted(map(str, checkout.absent)))
        suffix = f"; absent, and not checked: {absent}" if absent else ""
        echo(f"{config}: good" + suffix)
        json_result.add_fields({"warnings": [], "absent": sorted(map(str, checkout.absent))})
        return

    warnings = (
        *advice.warnings(settings),
        *advice.weak_udp_health_checks(settings),
        *advice.exposed_secrets(settings, config),
        *advice.revoked_credentials(with_state_folder(settings, path)),
        *_state_folder_warnings(settings, path),
        *advice.refused_certificates(settings, with_guesses=True),
        *advice.certificate_expiry_warnings(settings, utc_now()),
        *(f"{warning}; {remedy}" for warning, remedy in address_warnings(settings)),
        *ignored_variables(settings.listeners),
        *fips_mode.compliance_warnings(),
    )
    json_result.add_fields({"warnings": warnings})
    for warning in warnings:
        echo(f"meshlb: warning: {warning}", err=True)
    click.echo(f"{config}: good")


def _state_folder_warnings(settings: Settings, config: Path) -> Iterator[str]:
    """Yield a warning if the node would refuse to start for lack of a state folder.

    It is not an error, because the node may run as another user than this command.
    """
    if (
        state_folder.uses_state_folder(settings)
        and state_folder.stores_redis_data(settings)
        and state_folder.with_state_folder(settings, config).node.data_dir is None
        and not state_folder.may_create_folder()
    ):
        yield (
            "[redis] needs a folder that survives a restart, but this user cannot create a state"
            f" folder: {state_folder.REMEDY}"
        )


def address_warnings(settings: Settings) -> Iterator[tuple[str, str]]:
    """Yield (warning, remedy) for each floating (virtual) IP that this machine cannot hold."""
    if settings.cluster is None or not settings.cluster.addresses:
        return
    interfaces = Interfaces()
    try:
        local_addresses = interfaces.addresses()
    except OSError:
        return  # A sandbox hides the machine's addresses.
    finally:
        interfaces.close()

    interface_by_ip = interfaces_for(settings.cluster.addresses, local_addresses)
    permanent = permanent_among(settings.cluster.addresses, local_addresses)
    # A node with a zone and an address of its own site also lists those of the other sites.
    expects_other_sites = settings.node.zone is not None and bool(interface_by_ip)
    for address in settings.cluster.addresses:
        if str(address.ip) in permanent:
            yield (
                f'cluster.addresses: "{address}": expected an unused address, but this is the only'
                " or primary address of this machine in its network, so it will not float",
                "remove it from the list",
            )
        elif str(address.ip) not in interface_by_ip and not expects_other_sites:
            reason = why_no_interface(address, local_addresses)
            yield (
                f'cluster.addresses: "{address}": {reason}, so a node on this machine cannot hold'
                " it",
                "unless it is for nodes at another site, correct it, or give an interface its own"
                " address in that network, and bring its link up",
            )


def _startup_faults(document: Document, directory: Path) -> Iterator[str]:
    """Yield the faults that loading the file does not find, but that would stop a node's start.

    This creates no file as a test, because that file would belong to the user of this command.
    """

    def file_options(pattern: str) -> Iterator[tuple[str, Path]]:
        """Yield `option = "path"` for messages, and the path, for each matching file option."""
        for option_path, raw in paths.find(document, pattern):
            with suppress(ValueError):  # The schema's check reports a malformed value.
                if isinstance(path := paths.at(Settings, option_path).read(raw, directory), Path):
                    yield f'{paths.show(option_path)} = "{path}"', path

    for _, path in file_options("cluster.tls.cert"):
        yield from cluster_certificate_faults(path, utc_now())

    tables = "listener.*", "redis"
    created_at_start = {path for _, path in file_options("node.data_dir")}
    for option_text, path in (
        log for table in tables for log in file_options(f"{table}.access_log")
    ):
        if path.parent not in created_at_start and not os.path.isdir(path.parent):
            yield f"{option_text}: there is no directory {path.parent}"
        elif os.path.isdir(path):
            yield f"{option_text}: expected a file, but found a directory"
    for option_text, path in file_options("node.buffers.directory"):
        if path not in created_at_start and not os.path.isdir(path):
            yield f"{option_text}: there is no such directory"

    for option_path, _ in paths.find(document, "listener.*.tracing"):
        if fault := sdk_fault():
            yield f"{paths.show(option_path)}: {fault}"


def report(config: Path, error: ConfigError) -> NoReturn:
    """End the command with exit code 2, and every fault on a line of its own."""
    faults = (
        # A fault may already begin with the name of its file.
        fault if fault.startswith((f"{config}:", "/")) else f"{config}: {fault}"
        for fault in error.faults
    )
    raise NodeRefusedError("", code=FAULTY_CONFIGURATION, faults=faults) from None
