"""With `--tls_ca`, a certificate identifies the peer or the witness by its host."""

import ssl
from pathlib import Path

from secure_store import config
from secure_store.server import load_witness_tls
from secure_store.transport.tls import Tls, make_certificate


def test_each_link_accepts_only_its_own_host(tmp_path: Path) -> None:
    pems = {}
    for host in ("a", "b", "witness"):
        make_certificate(tmp_path / host, tmp_path / f"{host}.key", (host,))
        pems[host] = (tmp_path / host).read_text()
    (tmp_path / "ca").write_text("".join(pems.values()))
    flags = ["--id=a", "--addr=127.0.0.1:1", "--advertise_addr=a:1", "--peers=a:1,b:1"]
    flags += [f"--tls_cert={tmp_path / 'a'}", f"--tls_key={tmp_path / 'a.key'}"]
    flags += [f"--tls_ca={tmp_path / 'ca'}", "--witness=witness:1"]
    (tmp_path / "tokens.json").write_text("[]")
    flags.append(f"--tokens_file={tmp_path / 'tokens.json'}")

    def accepted_hosts(tls: Tls) -> list[str]:
        return [host for host, pem in pems.items() if tls.is_peer(ssl.PEM_cert_to_DER_cert(pem))]

    settings = config.parse(flags, {})
    assert accepted_hosts(Tls(settings)) == ["b"]
    assert accepted_hosts(load_witness_tls(settings)) == ["witness"]
    assert Tls(settings).current.anonymous.check_hostname
    pinned = config.parse([*flags, f"--peer_cert={tmp_path / 'a'}"], {})
    assert accepted_hosts(Tls(pinned)) == ["a"]
