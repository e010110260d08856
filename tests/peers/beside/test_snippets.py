"""A node answers as nginx does, for snippets that have only listed directives."""

import random
from collections import Counter
from pathlib import Path

from tests.peers.beside import snippets

SAMPLES = 40


def test_nginx_and_a_node_give_the_same_responses(tmp_path: Path) -> None:
    counts = Counter[str]()
    found = [*snippets.sweep(random.Random(7), SAMPLES, tmp_path, counts)]
    assert not found, "\n".join(found)
    assert counts["compared"] > SAMPLES * 0.9
    assert counts["served"]
    assert counts["refused"]
