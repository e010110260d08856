"""`meshlb doctor`, whose checks are in `diagnosis`, and `meshlb report` for support tickets."""

import functools
import io
import json
import os
import platform
import re
import shutil
import subprocess
import tarfile
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO, Final
from urllib.parse import urlsplit

import click
from click.core import ParameterSource

from meshlb import __version__
from meshlb.cli import json_result
from meshlb.cli.client import AdminClient, ClientTls
from meshlb.cli.exit_codes import (
    FAULTY_CONFIGURATION,
    CommandUsageError,
    NodeRefusedError,
    echo,
    print_error,
)
from meshlb.cli.options import DEFAULT_ADMIN, admin_options
from meshlb.cli.queries import fetch_status
from meshlb.cli.run import CONFIG_PATH_TYPE, address_warnings
from meshlb.cli.setup.new_node import advice_for_unreachable_node
from meshlb.cli.setup.node_files import CONFIG_FILE as CONFIG_NAME
from meshlb.cli.setup.node_files import DEFAULT_FOLDER
from meshlb.config import load
from meshlb.config.loader import read_merged_document, read_token
from meshlb.config.redaction import LEFT_OUT, redact, redact_settings, redacted_parts
from meshlb.config.secrets_file import HEADER, comments_in
from meshlb.errors import ConfigError
from meshlb.files.foreign_paths import open_to_read
from meshlb.model import Address
from meshlb.monitoring.decoded_views import decode_each
from meshlb.text.host_port import in_ascii
from meshlb.views import KeyView, MemberView
lazy from meshlb.cli.inspect import health
lazy from meshlb.cli.inspect.diagnosis import (
    NodeResponses,
    describe_finding,
    doctor_finding,
    run_all_checks,
)
lazy from meshlb.cli.inspect.dns_records import DnsRecordCheck

LOG_LINES: Final = 5_000

JOURNAL_S_MAX: Final = 30.0
"""The longest wait for journalctl; a report without the log is better than none."""

REPORTED_RESOURCES: Final = ("status", "members", "pools", "heals", "traffic")
"""The resources of the admin API that go into a report, each fetched from `/v1/NAME`."""


_LOGGED_PRIVATE_VALUES = re.compile(
    r"(\b(?:headers\.[a-z_]+|header|cookie|query|text): )"
    r"(?:[^\"\\]|\\.)*?(?:→|\\u2192)(?:[^\"\\]|\\.)*"
)
"""Matches private values that releases up to 0.2.0.dev0 have written to the log after a reload.

An example is `cookie: OLD → NEW`. The arrow may also appear as a JSON escape.
"""


def with_config_argument[R](function: Callable[..., R]) -> Callable[..., R]:
    """Add the argument CONFIG, a node's configuration file, and point `client` at that node."""

    @admin_options
    @click.argument("config", type=CONFIG_PATH_TYPE, default=DEFAULT_FOLDER / CONFIG_NAME)
    @functools.wraps(function)
    def wrapper(*args: Any, client: AdminClient, config: Path, **kwargs: Any) -> R:
        # This is also False if the user may not enter the folder.
        if not os.path.exists(config):
            if config == DEFAULT_FOLDER / CONFIG_NAME:
                advice = advice_for_unreachable_node()
            else:
                advice = "give the path of the node's configuration file"
            raise CommandUsageError(f"{config}: there is no such file; {advice}")

        # An address or token from an option or the environment takes precedence over CONFIG.
        source_of = click.get_current_context().get_parameter_source
        if {source_of("admin"), source_of("token_file")} == {ParameterSource.DEFAULT}:
            client = _client_for(config, client.tls) or client
        return function(*args, client=client, config=config, **kwargs)

    return wrapper


def _client_for(config: Path, tls: ClientTls) -> AdminClient | None:
    """Return a client for the admin API in `config`; None if that gives no usable address."""
    try:
        # The guard refuses a file that another user has chosen, as by a link, but may not read.
        admin = load(config, guard_foreign_paths=True).admin
    except ConfigError:
        return None

    token = None
    if admin.token_file is not None:
        try:
            # `named_in` refuses the token unless those who can write `config` may read it too.
            token = read_token(admin.token_file, partial(open_to_read, named_in=config))
        except ValueError as error:
            print_error(f"warning: asking the node without a token: {error}")

    # Default to the node's CA, unless the node demands a client certificate and the user has none.
    if admin.tls is not None and (admin.tls.client_ca is None or tls.cert):
        tls = tls._replace(ca=tls.ca or admin.tls.issuer_file)
    # Without TLS files, use the plain HTTP that a node accepts from its own machine.
    url = "https://127.0.0.1" if admin.tls is not None and any(tls) else DEFAULT_ADMIN
    # `url` supplies the scheme, and the host if the node listens on all addresses.
    return AdminClient(url, token=token, tls=tls).for_new_bind_address(str(admin.bind))


@click.command()
@with_config_argument
@click.option(
    "--site",
    "sites",
    multiple=True,
    metavar="NAME[:PORT]",
    help="Also check the DNS records of this name: each address must accept connections, and each"
    " node must get clients. Repeat it if the nodes serve different names.",
)
def doctor(client: AdminClient, as_json: bool, config: Path, sites: Sequence[str]) -> int:
    """Check this machine and its node for common problems.

    CONFIG is the node's configuration file, if it is not in the default place. Checks limits, disk,
    clock, certificates and secrets, the clocks of the other members and whether they can be
    reached, and the status of the running node. The exit code is 1 if a problem is found, and 2 if
    CONFIG has errors.
    """
    notes: list[str] = []
    config_faults: list[str] = []
    addresses = [_parse_site(site) for site in sites]
    found = _collect_findings(client, config, addresses, notes, config_faults)
    if as_json:
        json_result.add_fields({"findings": found, **({"notes": notes} if sites else {})})
    else:
        for note in notes:
            echo(f"note: {note}")
        for finding in found:
            echo(f"{finding['trouble']}\n    {finding['remedy']}")
        if not found:
            checked = "configuration, certificates, limits, disk, clock and members"
            # A note means that the DNS records could not be verified completely.
            dns_prefix = "DNS records, " if sites and not notes else ""
            click.echo(f"no problems found in {dns_prefix}{checked}")
    if config_faults:
        raise NodeRefusedError(
            f"{config} has errors", code=FAULTY_CONFIGURATION, faults=config_faults
        )
    return 1 if found else 0


def _parse_site(argument: str) -> Address:
    """Return the host and port in a name or URL; the port is 0 if it names none."""
    with suppress(ValueError):
        url = urlsplit(("" if "://" in argument else "//") + in_ascii(argument))
        if url.hostname:
            return Address(url.hostname, url.port or {"http": 80, "https": 443}.get(url.scheme, 0))
    raise CommandUsageError(f"--site {argument}: expected a name such as shop.example")


def _collect_findings(
    client: AdminClient,
    config: Path,
    sites: Sequence[Address],
    notes: list[str],
    config_faults: list[str],
) -> list[dict[str, str]]:
    """Run all checks, and return the "trouble" and the "remedy" of each problem.

    What the check of `sites` cannot verify is appended to `notes`, and the errors in `config` to
    `config_faults`.
    """
    responses = NodeResponses()
    problems = []
    try:
        status = fetch_status(client)
        members = _fetch_list(client, "members", MemberView, details="true")
        keys = _fetch_list(client, "keys", KeyView)
        responses = NodeResponses(status, health.active_findings(status), members, keys)
    except NodeRefusedError as refusal:
        remedy = "start the node, or give its address with --admin"
        problems.append(doctor_finding(f"no node answers: {refusal}", remedy))

    try:
        settings = load(config, guard_foreign_paths=True)
    except ConfigError as error:
        config_faults += error.faults
        remedy = f"correct {config}, and see `meshlb check`"
        problems += [doctor_finding(fault, remedy) for fault in error.faults]
    else:
        problems += [
            doctor_finding(warning, remedy) for warning, remedy in address_warnings(settings)
        ]
        problems += run_all_checks(settings, config, responses)
        if sites:
            problems += DnsRecordCheck(settings, responses, notes).findings(sites)
        # A rotation of the cluster's secret leaves its header comment in the secrets file.
        if settings.cluster and HEADER in comments_in(file := settings.cluster.secrets_file):
            echo(f"note: a rotation has changed {file}; older copies of it are outdated", err=True)
    return [describe_finding(finding, responses.status) for finding in problems]


def _fetch_list[R](client: AdminClient, name: str, view: type[R], **query: str) -> list[R]:
    """Return a list from the admin API, such as `keys`; empty if the request is refused."""
    try:
        return decode_each(view, client.get(f"/v1/{name}", **query)[name])
    except NodeRefusedError:
        return []


@click.command()
@with_config_argument
@click.option(
    "--output", type=click.Path(path_type=Path), help="The file to write; it must not exist yet."
)
def report(client: AdminClient, as_json: bool, output: Path | None, config: Path) -> None:
    """Write an archive for a support ticket, without secrets.

    CONFIG is the node's configuration file, if it is not in the default place. The archive contains
    the settings, the node's status and metrics, the findings of `meshlb doctor`, and the last lines
    of the log.
    """
    path = output or Path(time.strftime("meshlb-report-%Y%m%d-%H%M%S.tar.gz"))
    settings, secrets = _redacted_settings(config)
    redact_text = _redactor(secrets)
    content_makers: dict[str, Callable[[], str]] = {
        "machine.txt": _describe_machine,
        "configuration.json": lambda: _as_json(settings),
        "findings.json": lambda: _as_json(_collect_findings(client, config, (), [], [])),
        "log.txt": _read_journal,
        "metrics.txt": lambda: client.get_text("/metrics"),
    }
    for name in REPORTED_RESOURCES:
        content_makers[f"{name}.json"] = partial(
            lambda name: _as_json(client.get(f"/v1/{name}")), name
        )

    with _new_file(path) as file, tarfile.open(fileobj=file, mode="w:gz") as archive:
        for name, make_content in content_makers.items():
            try:
                content = make_content()
            except NodeRefusedError as refusal:
                content = f"{refusal}\n"  # The other parts are useful even if the node is down.
            entry = tarfile.TarInfo(f"{path.name.partition('.')[0]}/{name}")
            data = redact_text(content).encode(errors="replace")
            entry.size, entry.mtime = len(data), int(time.time())
            archive.addfile(entry, io.BytesIO(data))
    json_result.note_change()
    json_result.print_or_add(f"{path}: written, without secrets\n", report=str(path))


@contextmanager
def _new_file(path: Path) -> Iterator[BinaryIO]:
    """Create a file that must not exist yet; remove it if writing fails."""
    try:
        file = path.open("xb")
    except OSError as error:
        raise CommandUsageError(f"{path}: {error.strerror}") from None
    try:
        with file:
            yield file
    except BaseException:
        path.unlink()
        raise


def _redactor(secrets: Collection[str]) -> Callable[[str], str]:
    """Return a function that removes `secrets` and other private values from a text."""
    # Longer secrets come first, as one may begin with another. `(?!)` matches nothing.
    longest_first = sorted(secrets, key=len, reverse=True)
    secrets_pattern = re.compile("|".join(map(re.escape, longest_first)) or r"(?!)")
    return lambda text: secrets_pattern.sub(
        LEFT_OUT, _LOGGED_PRIVATE_VALUES.sub(r"\1changed", redact(text))
    )


def _redacted_settings(config: Path) -> tuple[Any, set[str]]:
    """Return the redacted settings of a configuration, and the texts removed from them."""
    try:
        document = read_merged_document(config, guard_foreign_paths=True)
    except ConfigError as error:
        return {"error": str(error)}, set()
    settings = redact_settings(document, config.absolute().parent)
    return settings, redacted_parts(document, settings)


def _describe_machine() -> str:
    load = _read_or_error_text("/proc/loadavg").strip()
    memory = _read_or_error_text("/proc/meminfo")
    return f"meshlb {__version__}\n{platform.platform()}\nload {load}\n{memory}"


def _read_or_error_text(path: str) -> str:
    try:
        return Path(path).read_text(errors="replace")
    except OSError as error:
        return f"{error}\n"


def _read_journal() -> str:
    """Return the last lines of the service's log, or a text that says why they are missing."""
    journalctl = shutil.which("journalctl")
    if journalctl is None:
        return "journalctl is not installed; please attach the node's log\n"
    argv = [journalctl, "--unit", "meshlb", "--lines", str(LOG_LINES), "--output", "short-iso"]
    try:
        completed = subprocess.run(argv, capture_output=True, text=True, timeout=JOURNAL_S_MAX)
    except subprocess.TimeoutExpired:
        return "journalctl did not answer in time\n"
    return completed.stdout or completed.stderr


def _as_json(value: object) -> str:
    return json.dumps(value, indent=2, ensure_ascii=False, default=str)
