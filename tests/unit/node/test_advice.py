"""Settings that are hardly meant are spoken of in the log."""

from pathlib import Path

from structlog.testing import capture_logs

from meshlb.config import parse
from meshlb.node.config.warnings import log_setting_warnings

UNPINNED = """
[[listener]]
name = "db"
bind = "127.0.0.1:5432"
protocol = "tcp"
pool = "db"
[pool.db]
sticky = [{ by = "cookie" }]
[[pool.db.backend]]
name = "s1"
address = "10.0.0.7:5432"
"""


def test_the_log_says_which_settings_have_no_effect() -> None:
    with capture_logs() as lines:
        log_setting_warnings(parse(UNPINNED, directory=Path()))
    (line,) = lines
    assert line["log_level"] == "warning"
    assert "the clients of this listener are not pinned" in line["warning"]
