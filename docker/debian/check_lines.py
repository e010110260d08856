"""Exits with 2 if the file in `sys.argv[1]` lacks a line that the release in this package requires.

`preinst` runs before any file of the package is unpacked. So `build` puts this script into it, with
the source of the two modules of rules in place of their imports. The installed release reads and
merges the files.
"""

import sys
import tomllib
from pathlib import Path
from typing import Any
from unittest.mock import patch

from meshlb.config import loader
from meshlb.config.marked_lines import unmarked
from meshlb.config.required_lines import faults
from meshlb.errors import ConfigError

config = Path(sys.argv[1])
parse_toml = tomllib.loads


def parse_unmarked(text: str) -> dict[str, Any]:
    """Parse a file as the new release does."""
    return parse_toml(unmarked(text))


# If the installed release cannot read the files either, this fails, and the upgrade goes on.
loader.read_merged_document(config)
try:
    with patch("tomllib.loads", parse_unmarked):
        missing_lines = list(faults(loader.read_merged_document(config)))
    if missing_lines:
        # This adds the file and the line to each fault.
        loader.load(config, extra_check=lambda document, folder: iter(missing_lines))
except ConfigError as error:
    print("\n".join(f"meshlb: {config}: {fault}" for fault in error.faults))
    sys.exit(2)
