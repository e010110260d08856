"""Decides what becomes of a message that exceeds a limit of the protocol.

Its receiver would drop the whole frame and close the link. So the sender leaves the message out,
and sends all others. A request that needs the message fails, at the latest at its time limit.

Whatever clients and operators send is checked against limits that fit into the messages. So such a
message is a bug, and is reported like one: in the log, the status and the metrics.

Spec: protocol/spec/messages.md, M12 and M13.
"""

from typing import Final

from meshlb.errors import UnsendableError
from meshlb.logs.bugs import report_bug
from meshlb.wire.codec import encode_message
from meshlb.wire.messages import Broadcast, Delta, Message, PullChunk, TableRun

_SERIES_OF_PINS: Final = (Delta, PullChunk, TableRun)
"""The messages that cannot be left out: their receiver would believe that it has all pins."""


def encode_or_report(message: Message) -> bytes | None:
    """Encode a message; if its receiver would refuse it, report that and return None.

    Raises:
        UnsendableError: the stream must not go on without this message.
    """
    try:
        return encode_message(message)
    except UnsendableError:
        if isinstance(message, _SERIES_OF_PINS):
            raise
        report_bug(
            "messages between members",
            "message exceeds a limit of the protocol; not sending it",
            kind=message.topic if isinstance(message, Broadcast) else type(message).__name__,
        )
        return None
