import base64

import pytest

from meshlb.model import CLUSTER_SECRET_BYTES
from tests.unit.cli.conftest import Invoke


def test_keygen_prints_a_new_secret_each_time(invoke: Invoke) -> None:
    first, second = invoke("keygen").stdout, invoke("keygen").stdout
    assert first != second
    assert len(base64.b64decode(first.strip(), validate=True)) == CLUSTER_SECRET_BYTES


@pytest.mark.parametrize(
    ("name", "words"), [("meshlb", "expected NAMESPACE/NAME"), ("a/b", "works only in a pod")]
)
@pytest.mark.parametrize("command", ["keygen", "make-ca"])
def test_a_secret_in_kubernetes_needs_a_namespace_and_a_pod(
    invoke: Invoke, monkeypatch: pytest.MonkeyPatch, command: str, name: str, words: str
) -> None:
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    result = invoke(command, "--kubernetes", name)
    assert result.exit_code != 0
    assert words in result.stderr
