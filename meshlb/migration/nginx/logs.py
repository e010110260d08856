"""Converts nginx's access log, and its OpenTelemetry tracing.

nginx configures both for each location, and meshlb for a whole listener. Only `trace`, which turns
tracing on or off, is an option of routes. Differences between locations become notes for the user.

A `Scope` is a block and those around it, innermost first. Its `use_…` methods look up the
directives in force, and mark them as converted.
"""

import re
from collections.abc import Sequence
from typing import Final

from meshlb.foreign_syntax.nginx.parser import Directive
from meshlb.foreign_syntax.nginx.templates import variables_in
from meshlb.migration.defaults import LOG_FORMAT_ADVICE
from meshlb.migration.draft import ListenerDraft, Options, is_valid_option
from meshlb.migration.nginx.locations import all_locations_in
from meshlb.migration.nginx.syntax import Scope
from meshlb.migration.notes import HARMLESS, Notes
from meshlb.text.host_port import with_scheme

STATUSES: Final = range(200, 600)

_STANDARD_STREAMS: Final = {"/dev/stdout": "stdout", "/dev/stderr": "stderr"}
_ONE_LOG_ADVICE: Final = "a listener has one `access_log`, for all of its requests"
_LOG_FILE_ADVICE: Final = (
    "the lines go to stdout, because a node may not write to the files of nginx: name another file "
    "in `access_log`"
)
_LOG_CONDITION_ADVICE: Final = "all requests are logged: see `access_log_only` of the listener"
_OTLP_PORT_ADVICE: Final = (
    "meshlb exports by HTTP and not by gRPC, so port 4317 has become 4318: check `endpoint` in "
    "`tracing`"
)
_SAMPLING_ADVICE: Final = "all requests get a span: set `sample` in `tracing`"

_is_simple_regex = re.compile(
    r"\^?(?:(?:[0-9.]|\\d|\[\^?[0-9-]+\])(?:\{[0-9]\})?){1,3}\$?"
).fullmatch
"""Matches a regex for a status that is so simple that it is safe to run during the import."""


def read_log(servers: Sequence[Scope], listener: ListenerDraft, notes: Notes) -> None:
    """Give `listener` the first access log of its `servers`, and add notes on all others."""
    scopes = [scope for server in servers for scope in (server, *all_locations_in(server))]
    # Many blocks may inherit the same directive; take each one once.
    logs = {id(log): log for scope in scopes for log in scope.use_all("access_log")}.values()
    chosen = next((log for log in logs if log.value not in ("off", "/dev/null", "")), None)
    if chosen is None:
        return
    for other in logs:
        if other.words != chosen.words:
            notes.add_for_line(other, _ONE_LOG_ADVICE + HARMLESS)

    destination, *parameters = chosen.words
    is_syslog = destination.startswith("syslog:") and is_valid_option(
        "listener.*.access_log", destination
    )
    listener.options["access_log"] = (
        destination if is_syslog else _STANDARD_STREAMS.get(destination, "stdout")
    )
    if not is_syslog and destination not in _STANDARD_STREAMS:
        notes.add_for_line(chosen, _LOG_FILE_ADVICE + HARMLESS)

    if not parameters or parameters[0] == "combined":  # The first parameter is the format.
        listener.options["access_log_format"] = "combined"
    else:
        notes.add_for_line(chosen, LOG_FORMAT_ADVICE + HARMLESS)
    for condition in (
        parameter.removeprefix("if=") for parameter in parameters if parameter.startswith("if=")
    ):
        if lowest_status := _lowest_logged_status(servers[0].blocks[-1], condition):
            listener.options["access_log_only"] = {"status_from": lowest_status}
        else:
            notes.add_for_line(chosen, _LOG_CONDITION_ADVICE + HARMLESS)


def _lowest_logged_status(http: Directive, variable: str) -> int | None:
    """Return N if a `map $status` makes `variable` true exactly for statuses >= N; else None."""
    status_map = next(
        (
            map_block
            for map_block in http.find_all("map")
            if map_block.words == ("$status", variable)
        ),
        None,
    )
    rows = {} if status_map is None else {row.name: row.value for row in status_map.block or ()}
    patterns = {key.lstrip("~*"): value for key, value in rows.items() if key.startswith("~")}
    if any(variables_in(value) for value in rows.values()) or not all(
        map(_is_simple_regex, patterns)
    ):
        return None

    def is_logged(status: str) -> bool:
        matched = (value for pattern, value in patterns.items() if re.search(pattern, status))
        return rows.get(status, next(matched, rows.get("default", ""))) not in ("", "0")

    try:
        logged = [status for status in STATUSES if is_logged(str(status))]
    except re.error:
        return None
    return logged[0] if logged and logged == [*range(logged[0], STATUSES.stop)] else None


def read_tracing(servers: Sequence[Scope], listener: ListenerDraft, notes: Notes) -> None:
    """Give `listener` its `tracing` if any location of its `servers` was traced."""
    scopes = [scope for server in servers for scope in (server, *all_locations_in(server))]
    switches = [switch for scope in scopes if (switch := _tracing_switch(scope))]
    if not switches:
        return

    http = servers[0].blocks[-1]
    first_switch = switches[0]
    tracing: Options = {
        # This says whether routes without a `trace` option are traced.
        "by_default": all(map(_tracing_switch, servers)),
        **_sampling_options(http, first_switch, notes),
    }
    for other in switches:
        if other.value != first_switch.value:
            notes.add_for_line(other, "a listener has one `sample`, for all of its routes")

    exporter = servers[0].use_last("otel_exporter")
    for scope in scopes:  # Mark these as used: meshlb always passes the trace context on.
        scope.use_all("otel_trace_context", "opentelemetry_propagate")
    if exporter is not None and (endpoint := exporter.find_last("endpoint")) is not None:
        url = with_scheme(endpoint.value, "http")
        url = re.sub(r":4317\Z", ":4318", url)  # These are OTLP's ports for gRPC and for HTTP.
        if is_valid_option("listener.*.tracing.endpoint", url):
            tracing["endpoint"] = url
        notes.add_for_line(endpoint, _OTLP_PORT_ADVICE)
    if exporter is not None:
        for directive in exporter.find_all("header", "trusted_certificate"):
            advice = "set `OTEL_EXPORTER_OTLP_HEADERS` or `OTEL_EXPORTER_OTLP_CERTIFICATE` instead"
            notes.add(directive.place, directive.name, advice)

    service = servers[0].use_value("otel_service_name")
    if is_valid_option("listener.*.tracing.service", service):
        tracing["service"] = service
    listener.options["tracing"] = tracing


def trace_option(location: Scope, listener: ListenerDraft) -> Options:
    """Return the `trace` option for the route of `location`, if it differs from the listener."""
    tracing = listener.options.get("tracing")
    is_traced = _tracing_switch(location) is not None
    return {"trace": is_traced} if tracing and tracing["by_default"] != is_traced else {}


def _tracing_switch(scope: Scope) -> Directive | None:
    """Return the directive that turns tracing on, by nginx's module or by OpenTelemetry's."""
    directive = scope.use_last("otel_trace") or scope.use_last("opentelemetry")
    return None if directive is None or directive.value == "off" else directive


def _sampling_options(http: Directive, switch: Directive, notes: Notes) -> Options:
    """Return the sampling options for `switch`, the directive that turns tracing on."""
    if switch.value == "on":
        return {}
    if switch.value == "$otel_parent_sampled":
        # Trace only the requests that arrive as part of a sampled trace.
        return {"sample": "0%", "follow": "all"}
    # The value may be a variable that `split_clients` turns on for a percentage of the requests.
    for split in http.find_all("split_clients"):
        shares = [row.name for row in split.block or () if row.value in ("on", "1")]
        has_one_share = len(shares) == 1 and is_valid_option("listener.*.tracing.sample", shares[0])
        if split.words[1:] == (switch.value,) and has_one_share:
            return {"sample": shares[0]}
    notes.add_for_line(switch, _SAMPLING_ADVICE)
    return {}
