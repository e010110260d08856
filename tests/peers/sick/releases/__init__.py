"""No ordinary event may go worse than in an earlier release; `make sick RELEASE=0.10.0`."""
