"""A pattern may be longer than a key, and the members that are asked for its keys stay linked."""

from tests.peers.conftest import StartMesh

LONGEST_KEY = "k" * 479


def test_keys_and_scan_answer_for_patterns_around_the_length_of_a_key(start_values: StartMesh):
    mesh = start_values()
    client = mesh.redis(mesh.nodes[0])
    client.set(LONGEST_KEY, 1)
    for size in (473, 478, 479, 480, 481, 500, 4_000):
        pattern = "k" * size + "*"
        expected = [LONGEST_KEY] * (size <= len(LONGEST_KEY))
        assert client.keys(pattern) == expected, size
        assert client.scan(0, pattern) == (0, expected), size
        # A cursor stands for further bytes behind the pattern's beginning.
        assert client.scan(2**48 - 1, pattern)[0] == 0, size
