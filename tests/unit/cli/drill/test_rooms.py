import pytest

from meshlb.cli.drill.rooms import DrilledRoom


@pytest.mark.parametrize(
    ("responses", "split"),
    [
        ("a1 b1 a1 b1", ""),
        ("a1 b2 a1 b2", "1 and 2"),
        ("a1 b1 a1 b2 b2", ""),
        ("a1 b2 a1 b2 a2", ""),
        ("a1 b2 a1 b2 a", ""),
    ],
    ids=["together", "apart", "moving", "reunited", "unknown"],
)
def test_a_room_is_split_only_if_its_clients_stay_apart(responses: str, split: str) -> None:
    room = DrilledRoom("a")
    for at, response in enumerate(responses.split()):
        room.record_backend(response[0], response[1:], at, at + 0.5)
    assert room.split_between == split
