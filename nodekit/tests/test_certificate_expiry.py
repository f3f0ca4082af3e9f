"""The warnings about certificates that expire soon, and the reloading of expired ones."""

import re
import ssl
import time
import warnings
from base64 import encodebytes
from pathlib import Path

import pytest
from cryptography import x509

from nodekit.config.settings import TlsFiles
from nodekit.config.tls import TlsContexts
from nodekit.formats.certificates import expiry_warnings, read_validities
from testkit.certificates import DatedCertificate, dated_certificate
from testkit.cluster import until


def warned(chain: list[DatedCertificate], trusted: list[DatedCertificate]) -> list[str]:
    own, ca = (read_validities(b"".join(each.pem for each in file)) for file in (chain, trusted))
    return [text.partition(" at ")[0] for text in expiry_warnings(own, ca, "--ca")]


@pytest.mark.parametrize(
    ("days_left", "life_days", "verb"),
    [
        (14.1, 825, None),
        (13.9, 825, "expires"),
        (9.1, 90, None),
        (8.9, 90, "expires"),
        (0.11, 1, None),
        (0.09, 1, "expires"),
        (-400, 1, "expired"),
    ],
)
def test_warning_period_follows_the_lifetime(days_left, life_days, verb) -> None:
    own = dated_certificate(days_left, life_days)
    assert warned([own], [own]) == ([f"This node's certificate {verb}"] if verb else [])


def test_authority_counts_only_if_the_node_depends_on_it() -> None:
    old, new = dated_certificate(3, name="old"), dated_certificate(300, name="new")
    of_old, of_new = dated_certificate(100, issuer=old), dated_certificate(100, issuer=new)
    assert warned([of_old, old], []) == ["A CA certificate in this node's chain expires"]
    assert warned([of_old], [old, new]) == ["The trusted certificate in --ca expires"]
    assert warned([of_new], [old, new]) == []


def test_replaced_pin_causes_no_warning() -> None:
    own, old, new = dated_certificate(99), dated_certificate(-1), dated_certificate(99, name="b")
    assert warned([own], [old]) == ["The trusted certificate in --ca expired"]
    assert warned([own], [old, new]) == warned([own], [new, old]) == []


def test_certificate_with_trust_settings_is_read() -> None:
    pem = dated_certificate(99).pem
    settings = bytes.fromhex("300c300a06082b06010505070301")  # openssl x509 -addtrust serverAuth
    block = encodebytes(ssl.PEM_cert_to_DER_cert(pem.decode()) + settings)
    trusted = b"-----BEGIN TRUSTED CERTIFICATE-----\n%b-----END TRUSTED CERTIFICATE-----\n" % block
    assert read_validities(trusted + pem) == read_validities(pem) * 2


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize(
    ("pattern", "replacement"),
    [
        pytest.param(b"(?s)(\xa0\x03\x02\x01\x02\x02.).", b"\\1\x81", id="negative serial"),
        pytest.param(b"\x55\x04\x03\x0c", b"\x55\x04\x06\x13", id="long country name"),
        pytest.param(b"\x0c\x04node", b"\x14\x04n\xf6de", id="Latin-1 name"),
        pytest.param(b"\x0c\x04node", b"\x03\x04\x00ode", id="bit string as a name"),
    ],
)
def test_irregular_certificate_is_read_without_a_warning(pattern, replacement) -> None:
    regular = dated_certificate(99).pem
    der, count = re.subn(pattern, replacement, ssl.PEM_cert_to_DER_cert(regular.decode()))
    assert count
    first, second = read_validities(regular + ssl.DER_cert_to_PEM_cert(der).encode())
    assert (first.start_s, first.expiry_s) == (second.start_s, second.expiry_s)


def test_reader_leaves_the_warning_filters_of_other_threads_alone(monkeypatch) -> None:
    """An embedded cache node reads certificates in a thread of the application's process."""

    def load_while_the_application_runs(der: bytes) -> x509.Certificate:
        with pytest.raises(UserWarning):
            warnings.warn("from the application", stacklevel=1)
        warnings.filterwarnings("ignore", "added meanwhile")
        return load(der)

    load, pem = x509.load_der_x509_certificate, dated_certificate(99).pem
    monkeypatch.setattr(x509, "load_der_x509_certificate", load_while_the_application_runs)
    warnings.simplefilter("error")
    assert read_validities(pem)
    warnings.warn("added meanwhile", stacklevel=1)


def test_warning_appears_without_a_reload(tmp_path: Path, monkeypatch) -> None:
    files = TlsFiles(tmp_path / "cert", tmp_path / "key", None)
    dated_certificate(365).install(files.cert, files.key)
    context, start_s = TlsContexts(files).client, time.time()
    texts = []
    for day in (350, 352, 364, 366):
        monkeypatch.setattr(time, "time", lambda day=day: start_s + day * 86400)
        texts.append(list(context.warnings()))
    assert texts[0] == []
    assert texts[1] == texts[2] != texts[3]  # Only a new text is logged.


@pytest.mark.full
async def test_node_that_has_expired_loads_a_new_authority(tmp_path: Path) -> None:
    ca = tmp_path / "ca"
    files = TlsFiles(tmp_path / "cert", tmp_path / "key", ca)
    old = dated_certificate(99, name="old")
    ca.write_bytes(old.pem)
    dated_certificate(3 / 86400, issuer=old).install(files.cert, files.key)
    client = TlsContexts(files).client
    expiry_s = read_validities(files.cert.read_bytes())[0].expiry_s
    await until(lambda: time.time() > expiry_s + 1)
    ca.write_bytes(old.pem + dated_certificate(99, name="new").pem)

    def reload() -> ssl.SSLContext:
        client.reload_if_changed()
        return client.get_current()

    await until(lambda: len(reload().get_ca_certs()) == 2)
