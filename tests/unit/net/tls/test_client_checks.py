"""Which connected clients satisfy a listener's demands."""

import ssl
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from meshlb.config.schema.tls import ClientCheckSettings
from meshlb.net.tls.client_checks import ClientCheck
from tests.fakes.certificates import Authority, Files


def test_a_list_in_der_revokes_clients_of_an_intermediate_that_is_trusted_alone(
    tmp_path: Path,
) -> None:
    issuer = Authority(tmp_path, "issuer", issuer=Authority(tmp_path))
    ann, bob, lists = issuer.sign("ann"), issuer.sign("bob"), tmp_path / "revoked.crl"
    lists.write_bytes(x509.load_pem_x509_crl(issuer.revoking(ann)).public_bytes(Encoding.DER))
    check = ClientCheck(ClientCheckSettings.model_construct(client_ca=issuer.ca, client_crl=lists))

    def accepts(files: Files) -> bool:
        return check.accepts(check.authorities, ssl.PEM_cert_to_DER_cert(files.cert.read_text()))

    assert (accepts(ann), accepts(bob), check.accepts(frozenset(), b"")) == (False, True, False)
