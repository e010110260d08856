"""meshlb: a sticky-session proxy whose nodes agree, peer to peer, on each session's backend."""

from meshlb.version import current_version

__version__ = current_version()
