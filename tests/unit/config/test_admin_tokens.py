from pathlib import Path

import pytest

from tests.unit.config.samples import faults_of

FILE = """
listener = [{ name = "web", bind = "127.0.0.1:80", routes = [{ refuse = 404 }] }]
admin.token_file = "main"
admin.tokens = [
    { name = "a", role = "read", token_file = "one" },
    { name = "b", role = "steer", token_file = "two" },
]
"""


@pytest.mark.parametrize(
    ("old", "new", "words"),
    [
        ('admin.token_file = "main"', "", "required together with `tokens`"),
        ('"b"', '"a"', "already has that name"),
        ('"two"', '"one"', "the same token as admin.tokens"),
        ('"two"', '"main"', "the same token as admin.token_file"),
        ('"two"', '"none"', "No such file"),
        ('"two"', "2", "a path"),
        ('"steer"', '"admin"', '"read", "steer", "everything"'),
        ('role = "steer",', "", "role"),
    ],
)
def test_a_faulty_token_is_one_error(tmp_path: Path, old: str, new: str, words: str) -> None:
    for name in ("main", "one", "two"):
        (tmp_path / name).write_text(f"s3cret-{name}\n")
    (fault,) = faults_of(FILE.replace(old, new), tmp_path)
    assert words in fault
    assert "s3cret" not in fault
