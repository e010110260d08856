"""A Debian machine under QEMU that installs the package; see `run`."""
