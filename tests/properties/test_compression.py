"""Bodies that clients get compressed, whatever is in them and however they are cut."""

import importlib.util
import zlib
from collections.abc import Callable
from compression import zstd
from functools import partial
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshlb.proxy.filters.compression import gzip_compressor, zstd_compressor
from meshlb.proxy.rewriting.body_changes import BodyTransform
from tests.examples import examples

LIBRARIES = ["zlib"] + ["isal.isal_zlib"] * (importlib.util.find_spec("isal") is not None)
CODINGS: list[tuple[Callable[..., BodyTransform], Callable[[], Any]]] = [
    *(
        (partial(gzip_compressor, library=name), lambda: zlib.decompressobj(31))
        for name in LIBRARIES
    ),
    (zstd_compressor, zstd.ZstdDecompressor),
]

TEXT = st.builds(lambda word, count: word * count, st.binary(max_size=40), st.integers(0, 3_000))
PIECES = st.lists(st.binary(max_size=300) | TEXT, max_size=12)


@pytest.mark.parametrize(("make", "read"), CODINGS, ids=[*LIBRARIES, "zstd"])
@examples(40, in_search=100)
@given(PIECES)
def test_a_body_comes_out_as_it_went_in(make, read, pieces: list[bytes]) -> None:
    for is_held in (True, False):
        change, reader, seen, said = make(may_buffer=is_held), read(), b"", b""
        for piece in pieces:
            said += piece
            if packed := change.feed(piece):
                seen += reader.decompress(packed)
            assert is_held or seen == said
        seen += reader.decompress(change.finish())
        assert seen == said
        assert reader.eof
        assert not reader.unused_data
