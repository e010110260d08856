"""The manual's line for bash makes a real shell complete commands and options."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

MANUAL = Path(__file__).parents[3] / "docs/installing.md"

COMPLETE = """
function=$(complete -p meshlb | sed 's/.*-F //; s/ .*//')
COMP_WORDS=(meshlb options --sch) COMP_CWORD=2
$function meshlb
echo "${COMPREPLY[@]}"
"""


@pytest.mark.skipif(not shutil.which("bash"), reason="bash is not installed")
def test_bash_completes_an_option() -> None:
    (line,) = re.findall(r"(?m)^.*bash_source.*$", MANUAL.read_text(encoding="utf-8"))
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    done = subprocess.run(
        ["bash", "--norc", "-c", line + COMPLETE],
        env={**os.environ, "PATH": path},
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert (done.stdout, done.stderr) == ("--schema\n", "")
