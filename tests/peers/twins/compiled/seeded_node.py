"""Runs a node with the same boot id each time: round robin begins where that id says.

Its slow start has few steps, so that none falls between the same request at the two twins. It
counts every UDP reply as served, so that the count does not depend on the time between replies.
And it asks about an unknown id only once, however slow a case is, since each inquiry is counted.
"""

import runpy
import secrets
from random import Random

from meshlb.core.affinity import backend_chooser, split
from meshlb.core.upstream import slow_start
from meshlb.proxy.listeners import udp_flow

if __name__ == "__main__":
    secrets.token_bytes = Random(0).randbytes
    slow_start.STEPS = 2
    udp_flow.COUNT_SERVED_EVERY_S = 0.0
    backend_chooser.UNKNOWN_ID_TTL_S = split.UNKNOWN_ID_TTL_S = 3_600.0
    runpy.run_module("meshlb", run_name="__main__")
