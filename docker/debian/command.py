#!/usr/lib/meshlb/program/bin/python3 -IS
"""The command `meshlb` of the Debian package: runs the copy of the program that `postinst` made.

A running 0.10.0 gives this file to the system's Python, so it has to be valid in Python 3.11.
"""

import os
import sys

command = "/usr/lib/meshlb/current/bin/meshlb"
if not os.path.exists(command):  # dpkg has unpacked the package, but has not configured it yet.
    command = "/usr/lib/meshlb/program/bin/meshlb"
os.execv(command, [command, *sys.argv[1:]])
