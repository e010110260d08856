"""The values that the table `tracing` takes."""

import pytest
from pydantic import ValidationError

from meshlb.config.schema.tracing import TracingSettings


@pytest.mark.parametrize(("given", "share"), [("0%", 0), ("0.5%", 0.005), ("100%", 1)])
def test_a_percentage_becomes_a_share(given: str, share: float) -> None:
    assert TracingSettings.model_validate({"sample": given}).sample == share


@pytest.mark.parametrize(
    "given",
    [
        {"sample": 0.01},
        {"sample": "1"},
        {"sample": "100.1%"},
        {"endpoint": "collector:4318"},
        {"endpoint": "https://ann:secret@collector"},
    ],
)
def test_an_ambiguous_share_and_a_url_with_a_secret_are_refused(given: dict[str, object]) -> None:
    with pytest.raises(ValidationError):
        TracingSettings.model_validate(given)
