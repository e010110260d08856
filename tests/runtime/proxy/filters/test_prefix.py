"""Only a real prefix makes a route drop cookies."""

import pytest

from tests.runtime.proxy.fast_path.traffic import exchange, warmed_up
from tests.runtime.proxy.messages import get, ok
from tests.runtime.proxy.rig import scripted


@pytest.mark.parametrize(("prefix", "cookies"), [("/a", b"id=1"), ("/", b"id=1; id=2")])
async def test_cookies_of_one_name_pass_unless_a_prefix_is_stripped(tmp_path, prefix, cookies):
    listener = f"""
        headers.set_response.X-A = "1"
        routes = [{{ path = "/a", pool = "app", strip_prefix = "{prefix}" }}]
    """
    async with scripted(tmp_path, listener=listener) as rig:
        client, backend = await warmed_up(rig, get(b"/a/b"), ok())
        forwarded, _ = await exchange(client, backend, get(b"/a/b", b"Cookie: id=1; id=2"))
        assert forwarded["cookie"] == cookies
