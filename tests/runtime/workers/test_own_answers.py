"""What workers say themselves: pages for errors and for maintenance, and files."""

from meshlb.model import BackendState
from tests.runtime.proxy.messages import get
from tests.runtime.workers.team import APP, working

OWN = """pool = "app"
error_pages = { 404 = "lost.html", maintenance = "later.html" }
routes = [{ path = "/static", files = "static", strip_prefix = "/static" }]
"""


async def test_workers_have_the_pages_that_the_main_process_has_read(tmp_path) -> None:
    (tmp_path / "lost.html").write_text("lost")
    (tmp_path / "later.html").write_text("later")
    (tmp_path / "static").mkdir()
    (tmp_path / "static" / "a.txt").write_text("a")
    async with working(tmp_path, "s1", "s2", workers=1) as team:
        text = team.config.read_text()
        team.config.write_text(text.replace('pool = "app"\n', OWN, 1))
        await team.parts.config.reloader.reload()
        (tmp_path / "later.html").unlink()
        client = await team.client()
        for path, body in ((b"/static/a.txt", b"a"), (b"/static/b", b"lost")):
            assert (await client.response_to(get(path))).body == body
        await team.parts.mesh.set_backend_states(APP, list(team.origins), BackendState.MAINTENANCE)
        await team.serving.wait_for_workers()
        assert (await (await team.exchange()).message()).body == b"later"
        await team.parts.mesh.set_backend_states(APP, list(team.origins), BackendState.UP)
        await team.serving.wait_for_workers()
        assert {backend.state for backend in team.view.pools.all()[0].backends} == {"up"}
