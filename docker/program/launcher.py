"""The command `meshlb` of all packages. Each adds the first line, which names its Python."""

import os

from meshlb.__main__ import main

CA_BUNDLES = (
    "/etc/ssl/certs/ca-certificates.crt",  # Debian, Ubuntu, Arch
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",  # Red Hat, Fedora
    "/etc/ssl/ca-bundle.pem",  # SUSE
    "/etc/ssl/cert.pem",
)
"""The places where systems keep their trusted authorities, which the bundled OpenSSL lacks."""

if bundle := next(filter(os.path.isfile, CA_BUNDLES), None):
    os.environ.setdefault("SSL_CERT_FILE", bundle)

# The bundled Python looks for time zones only below its own prefix, which has none.
os.environ.setdefault("PYTHONTZPATH", "/usr/share/zoneinfo")

# Workers must not load the modules of another Python either.
os.environ.pop("PYTHONHOME", None)
os.environ.pop("PYTHONPATH", None)
os.environ["PYTHONNOUSERSITE"] = "1"

main()
