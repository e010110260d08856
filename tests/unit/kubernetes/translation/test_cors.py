"""What `enable-cors` becomes."""

import pytest

from meshlb.kubernetes.translation.cors import LIST_ITEMS_MAX
from tests.unit.kubernetes.translation.cluster import OFFICE, ingress, note, translated


def test_cors_applies_to_refusals_too_and_leaves_out_an_invalid_origin() -> None:
    origins = "https://a.test, https://*.b.test,https://c.test/"
    says = {"enable-cors": "true", "cors-allow-origin": origins, "cors-max-age": "0", **OFFICE}
    made = translated(ingress("app", "/", says))
    assert [(each.cors.origins, each.cors.max_age_s) for each in made.secure] == [
        (("https://a.test", "https://*.b.test"), 0)
    ] * 2
    assert "https://c.test/" in note(made, "shop/app")


def test_the_number_of_origins_has_a_limit() -> None:
    origins = ",".join(f"https://{number}.test" for number in range(LIST_ITEMS_MAX + 1))
    made = translated(ingress("app", "/", {"enable-cors": "true", "cors-allow-origin": origins}))
    assert len(made.secure[0].cors.origins) == LIST_ITEMS_MAX
    assert "at most" in note(made, "shop/app")


@pytest.mark.parametrize("name", ["permanent-redirect", "temporal-redirect", "rewrite-target"])
def test_cors_applies_to_the_redirect_of_an_object(name: str) -> None:
    (route,) = translated(
        ingress("app", "/", {"enable-cors": "true", name: "https://b.test/"})
    ).plain
    assert route.redirect
    assert route.cors is not None
