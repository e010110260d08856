"""The base class of all TOML tables in the schema, and helpers for defining their options."""

import hashlib
import os
from typing import Any, ClassVar, Final

from pydantic import BaseModel, ConfigDict, Field

from meshlb.config.values.kinds import public_text

LABEL_CHARACTERS_MAX: Final = 63
"""The longest name of a listener, a pool or a backend."""

LABEL = public_text(
    r"[A-Za-z0-9._-]{1,63}", "1 to 63 characters, each a letter, a digit, or one of `.`, `_`, `-`"
)
"""The kind of value for names, such as that of a listener, a pool or a backend."""

# No pydantic plugin may affect the settings. Looking for plugins is also slow, because it reads the
# metadata of every installed package.
os.environ.setdefault("PYDANTIC_DISABLE_PLUGINS", "__all__")


class Table(BaseModel):
    """A table of the configuration file. It is frozen, and an unknown key is a fault.

    `meshlb.config.reference` reads the docstrings below the fields. Only the whole file is ever
    validated, so pydantic need not build a validator for each table.
    """

    model_config = ConfigDict(frozen=True, extra="forbid", defer_build=True)

    # Whether the file may have `false` in place of the table, to turn off what it configures.
    may_be_false: ClassVar[bool] = False


def shorten_to_label(name: str) -> str:
    """Return `name`, or if it is too long for a `LABEL`, its beginning followed by its hash."""
    if len(name) <= LABEL_CHARACTERS_MAX:
        return name
    digest = hashlib.blake2b(name.encode(), digest_size=8).hexdigest()
    return f"{name[: LABEL_CHARACTERS_MAX - 1 - len(digest)]}-{digest}"


def if_unset(default_text: str) -> Any:
    """Return the pydantic field for an option whose default is None.

    The argument says what applies while the option is not set, such as "the system's CAs". The
    manual prints it as the default.
    """
    return Field(default=None, json_schema_extra={"shown": default_text})
