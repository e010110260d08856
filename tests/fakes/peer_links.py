"""The links of a node that has no peers."""

from collections.abc import Collection, Sequence
from typing import Any

from meshlb.model import NodeName
from meshlb.wire.topics import Topic


class NoLinks:
    """Takes whatever a hub sends, and drops it."""

    def post(self, topic: Topic[Any], *items: Any, to: NodeName | None = None) -> None:
        pass

    def offer(self, topic: Topic[Any], item: Any, to: Collection[NodeName]) -> Sequence[NodeName]:
        self.post(topic, item)
        return ()
