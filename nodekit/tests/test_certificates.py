"""Generated certificates against the rules of strict TLS clients."""

import asyncio
import ssl

import pytest
from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID

from nodekit.deployment import certificates
from nodekit.tests.support import FakeNode, serving


@pytest.mark.parametrize("is_self_signed", [False, True])
def test_node_certificate_is_no_authority_and_names_its_uses(is_self_signed):
    pair = (
        certificates.create_self_signed("node", ())
        if is_self_signed
        else certificates.issue(certificates.create_authority("test"), "node", ())
    )
    extensions = pair.certificate.extensions
    assert not extensions.get_extension_for_class(x509.BasicConstraints).value.ca
    assert set(extensions.get_extension_for_class(x509.ExtendedKeyUsage).value) == {
        ExtendedKeyUsageOID.SERVER_AUTH,
        ExtendedKeyUsageOID.CLIENT_AUTH,
    }


@pytest.mark.parametrize("flags", [0, ssl.VERIFY_X509_STRICT])
async def test_self_signed_certificate_is_trusted_among_others_of_its_name(tmp_path, flags):
    pairs = [certificates.create_self_signed("node", ()) for _ in range(2)]
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.verify_flags = ssl.VerifyFlags(flags)
    client.load_verify_locations(cadata=b"".join(each.certificate_pem for each in pairs).decode())
    for index, pair in enumerate(pairs):
        paths = tmp_path / f"{index}.crt", tmp_path / f"{index}.key"
        pair.save(*paths)
        server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        server.load_cert_chain(*paths)
        async with serving(FakeNode().api(), server) as (_, port):
            _, writer = await asyncio.open_connection("127.0.0.1", port, ssl=client)
            presented = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
            writer.close()
        assert x509.load_der_x509_certificate(presented) == pair.certificate
