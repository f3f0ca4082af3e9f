"""Tests of pinned certificates, and of certificate files that a node must not use."""

import datetime
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.serialization import Encoding, PrivateFormat

from secure_store import config
from secure_store.config import ConfigError
from secure_store.transport import tls as tls_module
from secure_store.transport.tls import Tls
from secure_store.vendor.nodekit.deployment.certificates import (
    KeyPair,
    create_authority,
    create_self_signed,
    issue,
)
from testkit.certificates import dated_certificate
from testkit.sim.tls import shake_hands


def load_tls(directory: Path, own: KeyPair, *pinned: KeyPair) -> Tls:
    own.save(directory / "cert", directory / "key")
    (directory / "peer_cert").write_bytes(b"".join(pair.certificate_pem for pair in pinned))
    flags = [f"--{name}={directory / name}" for name in ("cert", "key", "peer_cert")]
    return Tls(config.parse(["--id=a", "--addr=127.0.0.1:1", *flags], {}))


def der(pair: KeyPair) -> bytes:
    return pair.certificate.public_bytes(Encoding.DER)


def presented_certificate(tls: Tls) -> bytes | None:
    client, _ = shake_hands(tls.current.client, tls.current.server, None)
    return client.getpeercert(True)


def test_pinned_chain_does_not_pin_its_authority(tmp_path: Path) -> None:
    authority = create_authority("store")
    peer, sibling = (issue(authority, "node", ()) for _ in range(2))
    tls = load_tls(tmp_path, sibling, peer, authority)
    assert [tls.is_peer(der(pair)) for pair in (peer, sibling, authority)] == [True, False, False]


@pytest.mark.parametrize("problem", ["missing", "directory", "not PEM", "other key", "encrypted"])
def test_unusable_file_keeps_the_previous_certificate_and_pins(
    tmp_path: Path, problem: str
) -> None:
    own = create_self_signed("node", ())
    tls = load_tls(tmp_path, own, own)
    match problem:
        case "missing":
            (tmp_path / "peer_cert").unlink()
        case "directory":
            (tmp_path / "peer_cert").unlink()
            (tmp_path / "peer_cert").mkdir()
        case "not PEM":
            (tmp_path / "peer_cert").write_bytes(b"")
        case "other key":
            (tmp_path / "cert").write_bytes(create_self_signed("another node", ()).certificate_pem)
        case "encrypted":
            encryption = serialization.BestAvailableEncryption(b"passphrase")
            pem = own.key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, encryption)
            (tmp_path / "key").write_bytes(pem)
    with pytest.raises(ConfigError):
        tls.reload_if_changed()
    assert presented_certificate(tls) == der(own)
    assert tls.is_peer(der(own))


@pytest.mark.parametrize("offset_days", [-30, 30], ids=["not yet valid", "expired"])
def test_new_certificate_is_loaded_only_while_it_is_valid(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, offset_days: int
) -> None:
    old, new = create_self_signed("node", ()), create_self_signed("renewed node", (), days=10)
    tls = load_tls(tmp_path, old, old, new)
    for name in ("cert", "key"):
        (tmp_path / name).unlink()
    new.save(tmp_path / "cert", tmp_path / "key")
    now = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=offset_days)
    with monkeypatch.context() as patch:
        patch.setattr(tls_module, "_now", lambda: now)
        with pytest.raises(ConfigError):
            tls.reload_if_changed()
    assert presented_certificate(tls) == der(old)
    assert tls.reload_if_changed()
    assert presented_certificate(tls) == der(new)


def test_valid_certificates_with_one_key_are_both_pinned(tmp_path: Path) -> None:
    old = dated_certificate(5)
    pairs = KeyPair(*old), KeyPair(*dated_certificate(300, key=old.key))
    for index, own in enumerate(pairs):
        (tmp_path / str(index)).mkdir()
        tls = load_tls(tmp_path / str(index), own, *pairs)
        assert tls.is_peer(presented_certificate(tls))


def test_only_the_newest_pin_must_be_valid(tmp_path: Path) -> None:
    own, old, both = (tmp_path / name for name in ("own", "old", "both"))
    own.write_bytes(dated_certificate(300).pem)
    old.write_bytes(dated_certificate(-1).pem)
    both.write_bytes(old.read_bytes() + own.read_bytes())
    assert tls_module.certificate_problems(own, [both], [old, both]) == []
    assert tls_module.certificate_problems(own, [both], [old]) == [
        f"certificate {old}: has expired"
    ]
