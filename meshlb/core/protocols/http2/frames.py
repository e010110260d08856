"""The numbers that RFC 9113 assigns to frames, flags, settings and errors, and their layout.

The module `session` interprets the frames. The C fast path takes these numbers from here as well.
"""

import enum
import struct
from typing import Final

from meshlb.core.protocols.http2.translation import PREFACE_HEAD

PREFACE: Final = PREFACE_HEAD + b"SM\r\n\r\n"
"""The connection preface, which a client sends first."""

FRAME_BYTES_MAX: Final = 16_384
"""The largest frame that is accepted here, which is the smallest limit that HTTP/2 allows. A larger
one ends the connection."""

WINDOW_MAX: Final = (1 << 31) - 1
"""The largest window, and the highest stream number (RFC 9113 5.1.1, 6.9.1)."""

DEFAULT_WINDOW: Final = 65_535
"""The size of each flow-control window until the peer changes it (6.9.2)."""


class ErrorCode(enum.IntEnum):
    """The reason why a stream or a connection ends (section 7)."""

    NO_ERROR = 0x0
    PROTOCOL_ERROR = 0x1
    INTERNAL_ERROR = 0x2
    FLOW_CONTROL_ERROR = 0x3
    STREAM_CLOSED = 0x5
    FRAME_SIZE_ERROR = 0x6
    REFUSED_STREAM = 0x7
    CANCEL = 0x8
    COMPRESSION_ERROR = 0x9
    ENHANCE_YOUR_CALM = 0xB
    HTTP_1_1_REQUIRED = 0xD


# Frame types.
DATA: Final = 0x0
HEADERS: Final = 0x1
PRIORITY: Final = 0x2
RST_STREAM: Final = 0x3
SETTINGS: Final = 0x4
PUSH_PROMISE: Final = 0x5
PING: Final = 0x6
GOAWAY: Final = 0x7
WINDOW_UPDATE: Final = 0x8
CONTINUATION: Final = 0x9

# Flags.
ACK: Final = 0x1
END_STREAM: Final = 0x1
END_HEADERS: Final = 0x4
PADDED: Final = 0x8
HAS_PRIORITY: Final = 0x20

# Identifiers of settings.
ENABLE_PUSH: Final = 0x2
MAX_CONCURRENT_STREAMS: Final = 0x3
INITIAL_WINDOW_SIZE: Final = 0x4
MAX_FRAME_SIZE: Final = 0x5
MAX_HEADER_LIST_SIZE: Final = 0x6
ENABLE_CONNECT_PROTOCOL: Final = 0x8

FRAME_HEAD = struct.Struct(">LBL")
"""The frame header: the length (24 bits) and the type (8 bits) in one integer, then the flags, then
the stream id.
"""

SETTING = struct.Struct(">HL")
UINT32 = struct.Struct(">L")
TWO_UINT32 = struct.Struct(">LL")

FRAME_HEAD_BYTES: Final = FRAME_HEAD.size
