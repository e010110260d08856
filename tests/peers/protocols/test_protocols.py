"""Every cell of the table in docs/protocols.md works; `make protocols` runs all variants."""

from pathlib import Path

import pytest

from meshlb.native import is_installed
from tests.peers.protocols.trial import Variant, imports_after_start, reload, run_cells, upgrade

VARIANTS = (
    Variant(is_compiled=True, workers=2, changes=(reload, upgrade)),
    Variant(is_compiled=False, workers=0, changes=(upgrade, reload)),
)


@pytest.mark.parametrize("variant", VARIANTS, ids=str)
def test_every_feature_works_with_every_protocol(variant: Variant, tmp_path: Path) -> None:
    if variant.is_compiled and not is_installed():
        pytest.skip("the compiled part is not installed")
    cells = run_cells(variant, tmp_path)
    failures = [f"{name}: {failure}" for name, failure in cells.items() if failure]
    assert not failures, "\n".join(failures)


@pytest.mark.parametrize(
    "variant",
    [
        Variant(is_compiled=True, workers=2, changes=(), lists_imports=True),
        Variant(is_compiled=False, workers=0, changes=(), lists_imports=True),
    ],
    ids=str,
)
def test_no_request_waits_for_an_import(variant: Variant, tmp_path: Path) -> None:
    if variant.is_compiled and not is_installed():
        pytest.skip("the compiled part is not installed")
    cells = run_cells(variant, tmp_path, only="^(?!drill|node-drain|restart|findings)")  # Slow.
    assert sorted(imports_after_start(tmp_path)) == []
    assert {name: failure for name, failure in cells.items() if failure} == {}
