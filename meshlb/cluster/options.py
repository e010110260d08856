"""The `[cluster]` table of the configuration, as a member uses it.

`meshlb.config` has already checked all values.
"""

from dataclasses import field
from pathlib import Path

from meshlb.config.schema import ClusterSettings
from meshlb.config.secrets_file import Theft, theft_note_in
from meshlb.config.values.kinds import DnsSeed
from meshlb.core.membership.timings import PROFILES, Timings
from meshlb.model import Address
from meshlb.net.tls.between_nodes import MutualTls
from meshlb.records import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterOptions:
    """The `[cluster]` table of the configuration, with its defaults applied and its files read."""

    name: str
    bind: Address
    """The address to bind; port 0 selects a free one."""
    advertise: Address | None = None
    """The address that other members are given; None for the one that this node binds."""
    join: tuple[Address | DnsSeed, ...] = ()
    """The seeds: the addresses and DNS names at which to look for other members."""
    size: int = 0
    """The number of members of the cluster; 0 if the configuration does not say."""
    secrets: tuple[bytes, ...] = field(repr=False)
    secrets_file: Path | None = None
    theft: Theft | None = None
    """The note that `meshlb keys rotate --stolen` has left in `secrets_file`, if any."""
    timings: Timings = PROFILES["lan"]
    is_strict: bool = False
    """Whether this node starts no new sessions while it is in a minority (`mode = "strict"`)."""
    is_witness: bool = False
    """Whether this member only votes, and serves no clients."""
    tls: MutualTls | None = None
    """The certificates for streams to other members; None if these do not use TLS."""

    @classmethod
    def of(cls, settings: ClusterSettings) -> ClusterOptions:
        """Return the options given by `settings`.

        Raises:
            ConfigError: the files of `tls` cannot be used.
        """
        tls = settings.tls
        return cls(
            name=settings.name,
            bind=settings.bind,
            advertise=settings.advertise,
            join=settings.join,
            size=settings.size or 0,
            secrets=settings.secrets,
            secrets_file=settings.secrets_file,
            theft=theft_note_in(settings.secrets_file),
            timings=PROFILES[settings.profile],
            is_strict=settings.mode == "strict",
            is_witness=settings.witness,
            tls=None
            if tls is None
            else MutualTls.load(
                cert=tls.cert, key=tls.key, ca=tls.ca, verify_names=tls.verify_names
            ),
        )
