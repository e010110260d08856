import mmap
import os

import pytest

from meshlb.files.memory_files import descriptor_path, memory_file
from meshlb.net.tls.made_certificates import as_file, self_signed


@pytest.fixture(params=["there", "refused", "missing"])
def _memfd(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(name: str) -> int:
        raise PermissionError

    if request.param == "refused":
        monkeypatch.setattr(os, "memfd_create", refuse, raising=False)
    elif request.param == "missing":
        monkeypatch.delattr(os, "memfd_create", raising=False)


@pytest.mark.usefixtures("_memfd")
def test_a_file_is_there_and_shared_whatever_the_system_offers() -> None:
    descriptor = memory_file(5_000)
    with mmap.mmap(descriptor, 5_000) as here, mmap.mmap(descriptor, 5_000) as there:
        assert here[:] == bytes(5_000)
        here[4_999] = 7
        assert there[4_999] == 7
    os.close(descriptor)
    with as_file(self_signed(["a.example"])) as path:
        assert path.read_bytes().count(b"-----BEGIN") == 2


def test_a_memory_file_can_be_read_through_its_path() -> None:
    descriptor = memory_file()
    os.write(descriptor, b"text")
    assert descriptor_path(descriptor).read_bytes() == b"text"
    os.close(descriptor)
