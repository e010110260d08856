"""Finds the local node, which commands talk to unless they are given another one.

`meshlb init` and `meshlb join` write an environment file with lines such as
`MESHLB_ADMIN=https://10.0.0.1:7900`. Every command reads it, so this module imports little.
"""

import os
from pathlib import Path
from typing import Final

from meshlb.files.foreign_paths import open_to_read

ENVIRONMENT_FILE: Final = "/etc/meshlb/environment"

ADMIN_AND_TOKEN_VARIABLES: Final = ("MESHLB_ADMIN", "MESHLB_TOKEN_FILE")

CA_VARIABLE: Final = "MESHLB_ADMIN_CA"

CERT_AND_KEY_VARIABLES: Final = ("MESHLB_ADMIN_CERT", "MESHLB_ADMIN_KEY")
"""The variables that name a client certificate and its key.

`find_own_node` does not export them, because a path in the environment is trusted as the user's own
choice.
"""

ENVIRONMENT_FILE_META_KEY: Final = "meshlb.named_in"
"""The key under which click's `Context.meta` holds the result of `find_own_node`.

Commands need it to check that those who can write the environment file may also read the files that
it names, such as the token.
"""


def find_own_node(file: str = ENVIRONMENT_FILE) -> Path | None:
    """Export the variables in the local node's environment file, such as `MESHLB_ADMIN`.

    Returns:
        The path of that file; None if the user's environment already names an admin address or a
        token file, in which case nothing is exported.
    """
    if any(name in os.environ for name in ADMIN_AND_TOKEN_VARIABLES):
        return None
    for name, value in read_variables(file).items():
        os.environ.setdefault(name, value)
    return Path(file)


def read_variables(
    file: str = ENVIRONMENT_FILE, names: tuple[str, ...] = (*ADMIN_AND_TOKEN_VARIABLES, CA_VARIABLE)
) -> dict[str, str]:
    """Return the value of each of the variables `names` that the environment file sets."""
    try:
        with open_to_read(Path(file)) as lines:
            assignments = [line.decode(errors="replace").strip().partition("=") for line in lines]
    except OSError:
        return {}  # The file is missing, or this user may not read it.
    return {name: value.strip("\"'") for name, _, value in assignments if name in names}
