"""The commit of this program. `git archive` fills it in, and so do builds (see `setup.py`)."""

REVISION = "$Format:g%H$"
