"""Imports the configurations in `published/`."""

import re
from pathlib import Path

import pytest

from meshlb.migration.convert import Conversion, convert
from tests.fakes.certificates import Authority

PUBLISHED = Path(__file__).parent / "published"
SAMPLES = sorted(path for path in PUBLISHED.glob("*/*") if path.is_file())


@pytest.fixture(scope="module")
def certificate(tmp_path_factory: pytest.TempPathFactory) -> bytes:
    """A certificate and its key in one file, which serves as either."""
    files = Authority(tmp_path_factory.mktemp("authority")).sign("any.example")
    return files.cert.read_bytes() + files.key.read_bytes()


def import_sample(sample: Path, directory: Path, certificate: bytes) -> Conversion:
    """The sample as it becomes where its certificates are there."""
    text = sample.read_text()
    for path in re.findall(r"/etc/ssl(/[\w./-]+)", text):
        file = directory / path.lstrip("/")
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(certificate)
    for name in re.findall(r"secretName: ([\w-]+)", text):
        (directory / name).mkdir()
        for file in ("tls.crt", "tls.key"):
            (directory / name / file).write_bytes(certificate)
    copy = directory / sample.name
    copy.write_text(text.replace("/etc/ssl", str(directory)))
    return convert(copy, directory=directory, secrets=directory)
