"""The commands that read a configuration file: `meshlb run` and `meshlb check`.

Owns the way from the file to a node in the foreground, or to a list of faults and warnings. Must
not know what a good configuration is: `meshlb.config` does. Everything that a node needs is
imported when the node runs, so that `check` stays quick.
"""

from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, NoReturn

import click

from meshlb.cli.exit_codes import NodeRefusedError, echo, print_error
from meshlb.errors import ConfigError, MeshlbError, first_of
from meshlb.logs.lean_structlog import load_structlog

if TYPE_CHECKING:
    from meshlb.config import Settings
    from meshlb.config.file import ConfigFile
    from meshlb.node.admin.view import LiveNode

CONFIG: Final = click.Path(path_type=Path)
LEVELS: Final = ("debug", "info", "warning", "error")
FORMATS: Final = ("auto", "text", "json")


@click.command()
@click.argument("config", type=CONFIG)
@click.option("--log-level", type=click.Choice(LEVELS), default="info", show_default=True)
@click.option("--log-format", type=click.Choice(FORMATS), default="auto", show_default=True)
def run(config: Path, log_level: str, log_format: str) -> None:
    """Run a node with the file CONFIG, until SIGTERM or Ctrl-C."""
    load_structlog()
    import structlog

    from meshlb import native
    from meshlb.config import advice
    from meshlb.config.file import ConfigFile
    from meshlb.logs import log_output

    log, file = structlog.get_logger(), ConfigFile(config)
    file.recover()
    try:
        settings = file.load()
        file.came_into_force()
    except ConfigError as error:
        from meshlb.node.upgrade.upgrading import report_failed_start

        report_failed_start(error.faults)  # In an upgrade, the old process keeps running.
        report(config, error)
    log_output.unblock()
    log_output.configure(level=log_level, form=log_format)
    for warning in advice.exposed_secrets(settings, config):
        log.warning("secret file is readable by all users", file=warning)
    if not native.is_installed():
        log.warning(
            "the compiled part is not installed: requests take about twice the CPU",
            remedy=native.HOW_TO_COMPILE,
        )
    run_node(settings, file)


def run_node(
    settings: "Settings", file: "ConfigFile", ready: "Callable[[LiveNode], None] | None" = None
) -> None:
    """Run a node in this process until it has left; `ready` is called once it serves.

    Raises:
        NodeRefusedError: the node could not start, or failed later.
    """
    import trio

    from meshlb import node

    try:
        trio.run(partial(node.run, settings, file, ready=ready))
    except MeshlbError as error:
        raise NodeRefusedError(str(error)) from None
    except BaseExceptionGroup as group:
        ours, others = group.split(MeshlbError)
        if ours is None or others is not None:
            raise
        raise NodeRefusedError(str(first_of(ours))) from None


@click.command()
@click.argument("config", type=CONFIG)
def check(config: Path) -> None:
    """Check the configuration file CONFIG and list all its errors.

    The exit code is 2 if there are any. Opens no ports, so it is safe while a node runs.
    """
    from meshlb.config import advice, load
    from meshlb.config.certificates.dates import out_of_date, utc_now
    from meshlb.proxy.traces.tracers import tracing_faults

    try:
        settings = load(config)
        # A running node continues with an expired certificate, so loading does not refuse it.
        if (cluster := settings.cluster) is not None and cluster.tls is not None:
            stale = list(out_of_date(cluster.tls.cert, utc_now()))
            if stale:
                raise ConfigError(stale)
        if homeless := list(_logs_without_directory(settings)):
            raise ConfigError(homeless)
        if untraced := list(tracing_faults(settings.listeners)):
            raise ConfigError(untraced)
    except ConfigError as error:
        report(config, error)
    for warning in (
        *advice.warnings(settings),
        *advice.exposed_secrets(settings, config),
        *advice.refused_certificates(settings, with_guesses=True),
        *advice.ageing_certificates(settings, utc_now()),
        *homeless_addresses(settings),
    ):
        echo(f"meshlb: warning: {warning}", err=True)
    click.echo(f"{config}: good")


def homeless_addresses(settings: "Settings") -> Iterator[str]:
    """Yield a warning for each floating address that no interface of this machine can take."""
    if settings.cluster is None or not settings.cluster.addresses:
        return
    from meshlb.net.addresses.interfaces import Interfaces, interfaces_for, why_no_interface

    interfaces = Interfaces()
    try:
        there = interfaces.addresses()
    except OSError:
        return  # A sandbox hides them.
    finally:
        interfaces.close()
    places = interfaces_for(settings.cluster.addresses, there)
    for address in settings.cluster.addresses:
        if str(address.ip) not in places:
            reason = why_no_interface(address, there)
            yield (
                f'cluster.addresses: "{address}": {reason}, so a node on this machine cannot hold'
                " it"
            )


def _logs_without_directory(settings: "Settings") -> Iterator[str]:
    """Yield an error for each access log without a directory; only the node may create logs."""
    for index, listener in enumerate(settings.listeners):
        path = listener.access_log
        if isinstance(path, Path) and not path.parent.is_dir():
            yield f'listener[{index}].access_log = "{path}": there is no directory {path.parent}'


def report(config: Path, error: ConfigError) -> NoReturn:
    """Print every fault on a line of its own, and exit with code 2."""
    for fault in error.faults:
        prefix = "" if fault.startswith((f"{config}:", "/")) else f"{config}: "
        print_error(f"{prefix}{fault}")
    raise click.exceptions.Exit(2)
