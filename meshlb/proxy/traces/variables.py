"""Reads OpenTelemetry's environment variables, without its SDK.

Platforms set them for all programs of a machine. So a value that meshlb does not support is treated
as unset and reported, as OpenTelemetry's specification asks, and never stops a node.
"""

import os
import re
from collections.abc import Iterable, Iterator
from typing import Final

from meshlb.config.schema import ListenerSettings

_POSITIVE_INTEGER: Final = r"[1-9][0-9]{0,8}", "a whole number above 0"
_EXPORTER_SETTINGS: Final = {
    "PROTOCOL": ("http/protobuf", '"http/protobuf", for which collectors usually have port 4318'),
    "COMPRESSION": ("gzip|deflate|none", '"gzip", "deflate" or "none"'),
    "TIMEOUT": (r"(?=.*[1-9])[0-9]+(?:\.[0-9]*)?", "a number above 0"),
}
"""The exporter's settings. Each has a general variable, and one for traces that overrides it."""
_SUPPORTED: Final = {
    "OTEL_SDK_DISABLED": ("true|false", '"true" or "false"'),
    "OTEL_TRACES_EXPORTER": ("otlp|none", '"otlp" or "none"'),
    "OTEL_PROPAGATORS": (r"(?:(?:tracecontext|baggage)[, ]*)+", '"tracecontext"'),
    "OTEL_TRACES_SAMPLER": (
        "(?:parentbased_)?(?:always_on|always_off|traceidratio)",
        'always_on, always_off or traceidratio, with or without "parentbased_"',
    ),
    "OTEL_TRACES_SAMPLER_ARG": (
        r"[01](?:\.0*)?|0?\.[0-9]+|[0-9](?:\.[0-9]*)?e-0*[1-9][0-9]*",
        "a number from 0 to 1",
    ),
    "OTEL_BSP_MAX_QUEUE_SIZE": _POSITIVE_INTEGER,
    "OTEL_BSP_MAX_EXPORT_BATCH_SIZE": _POSITIVE_INTEGER,
    "OTEL_BSP_SCHEDULE_DELAY": _POSITIVE_INTEGER,
    **{
        f"OTEL_EXPORTER_OTLP_{signal}{name}": supported
        for name, supported in _EXPORTER_SETTINGS.items()
        for signal in ("", "TRACES_")
    },
}
"""For each variable, a pattern of its supported values, and their description.

Unsupported values are shown in messages, so no variable with a secret belongs here.
"""


def _raw_value(name: str) -> str:
    return os.environ.get(name, "").strip().lower()


def variable(name: str) -> str:
    """Return the value of a variable in lower case; empty if it is not set or not supported."""
    return _raw_value(name) if re.fullmatch(_SUPPORTED[name][0], _raw_value(name)) else ""


def is_disabled() -> bool:
    """Return whether the environment turns tracing off."""
    return variable("OTEL_SDK_DISABLED") == "true"


def ignored_variables(listeners: Iterable[ListenerSettings]) -> Iterator[str]:
    """Yield a line for each variable that would apply to `listeners`, but is not supported."""
    return (f"{name} is ignored: {fault}" for name, fault in faults_of_variables(listeners))


def faults_of_variables(listeners: Iterable[ListenerSettings]) -> Iterator[tuple[str, str]]:
    """Yield (name, what is wrong) for each variable that would apply, but is not supported."""
    tracing_settings = [listener.tracing for listener in listeners if listener.tracing is not None]
    if not tracing_settings or is_disabled():
        return

    # Do not report variables that would have no effect anyway: a general one if that for traces is
    # set, and those for sampling if the configuration or the choice of sampler overrides them.
    unused = {
        name.replace("TRACES_", "") for name in _SUPPORTED if "TRACES_" in name and _raw_value(name)
    }
    if all(tracing.sample is not None for tracing in tracing_settings):
        unused |= {"OTEL_TRACES_SAMPLER", "OTEL_TRACES_SAMPLER_ARG"}
    if not variable("OTEL_TRACES_SAMPLER").endswith("traceidratio"):
        unused.add("OTEL_TRACES_SAMPLER_ARG")

    for name, (_, expected) in _SUPPORTED.items():
        if name not in unused and _raw_value(name) and not variable(name):
            yield name, f'expected {expected}, but found "{_raw_value(name)}"'
