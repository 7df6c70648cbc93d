"""PEM bundles as users concatenate them: in any order, with arbitrary text in between."""

from __future__ import annotations

import random
import ssl
from pathlib import Path

import pytest
from certificates import PARTS, Certificates, shake_hands, site_authority
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)

from agi.core.dht.errors import ConfigError, IdentityRefused
from agi.core.dht.protocol.access import NODE, USER, Principal
from agi.core.dht.security.authority import (
    Authority,
    authority_for_users,
    drop_old,
    issue_to_file,
    open_authority,
    rotate,
)
from agi.core.dht.security.identity import identity_of

LEAK = "holds a CA's private key, which lets any reader of this file issue any identity"


def packed(key: PrivateKeyTypes, form: PrivateFormat = PrivateFormat.PKCS8) -> bytes:
    return key.private_bytes(Encoding.PEM, form, NoEncryption())


def keys_in(content: bytes) -> list[bytes]:
    """Returns the numbers of all private keys, whatever their form."""
    blocks = [block for block in PARTS.findall(content) if b"PRIVATE KEY" in block]
    return [packed(load_pem_private_key(block, None)) for block in blocks]


def write_key(folder: Path, content: bytes, name: str = "ca.key") -> Path:
    folder.mkdir(exist_ok=True)
    path = folder / name
    path.write_bytes(content)
    path.chmod(0o600)
    return path


def use(folder: Path) -> bytes:
    """Issues identities from a directory's CA and connects them. Returns the content of bob's file."""
    authority, _ = open_authority(folder, "dht")
    node = issue_to_file(authority, folder, Principal("dht", NODE, "n0"), [], 10)
    bob = issue_to_file(authority, folder, Principal("dht", USER, "bob", ("reader",)), [], 10)
    shake_hands(identity_of(node), identity_of(bob))
    return bob.read_bytes()


DISGUISES = {
    "plain": lambda text: text,
    "Windows line ends": lambda text: text.replace(b"\n", b"\r\n"),
    "byte order mark": lambda text: b"\xef\xbb\xbf" + text,
    "UTF-16": lambda text: text.decode().encode("utf-16"),
    "text between": lambda text: text.replace(b"-----BEGIN", b"Bag Attributes\n    friendlyName: x\n-----BEGIN"),
    "indented": lambda text: text.replace(b"\n", b"\n    "),
    "no line end": lambda text: text.rstrip(b"\n"),
}


@pytest.mark.parametrize("disguise", DISGUISES)
def test_ca_key_stays_in_its_file(disguise: str, tmp_path: Path) -> None:
    top = site_authority()
    key, certificate = site_authority(above=top)
    parts = [packed(key, PrivateFormat.TraditionalOpenSSL), certificate, top[1], site_authority()[1]]
    rng = random.Random(disguise)
    for turn, first in enumerate(parts):  # Each of them comes first once.
        rest = [part for part in parts if part is not first]
        rng.shuffle(rest)
        folder = tmp_path / str(turn)
        write_key(folder, DISGUISES[disguise](b"".join([first, *rest])))
        identity = use(folder)
        assert (folder / "ca.crt").read_bytes() == certificate, "the authorities beside it are not trusted"
        assert len(keys_in(identity)) == 1
        assert packed(key) not in keys_in(identity)


def test_the_ca_certificate_may_be_only_in_ca_crt(tmp_path: Path) -> None:
    key, certificate = site_authority()
    write_key(tmp_path, packed(key))
    with pytest.raises(ConfigError, match=r"ca.key: the key matches no CA certificate"):
        open_authority(tmp_path, "dht")
    (tmp_path / "ca.crt").write_bytes(certificate)
    use(tmp_path)


@pytest.mark.parametrize(
    ("key", "why"),
    [
        (rsa.generate_private_key(65537, 2048), ""),
        (ec.generate_private_key(ec.SECP384R1()), ""),
        (rsa.generate_private_key(65537, 1024), "RSA with at least 2048 bits, or EC on curve P-256"),
        (ec.generate_private_key(ec.SECP256K1()), "RSA with at least 2048 bits, or EC on curve P-256"),
    ],
    ids=["RSA", "P-384", "short RSA", "other curve"],
)
def test_an_external_ca_works_or_reports_why_not(key: PrivateKeyTypes, why: str, tmp_path: Path) -> None:
    write_key(tmp_path, site_authority(key)[1] + packed(key))
    if not why:
        use(tmp_path)
        return
    with pytest.raises(ConfigError, match=why):
        use(tmp_path)


def test_leaked_key_is_reported_and_not_copied_further(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """An earlier version has copied it into ca.crt and into identities."""
    key, certificate = site_authority()
    write_key(tmp_path, certificate + packed(key))
    bob = use(tmp_path)
    assert not caplog.messages
    (tmp_path / "ca.crt").write_bytes(certificate + packed(key))
    use(tmp_path)
    assert f"{tmp_path / 'ca.crt'} {LEAK}" in caplog.text
    assert "bob.pem holds" not in caplog.text
    caplog.clear()
    old = write_key(tmp_path, bob + packed(key), "old.pem")
    assert identity_of(old).principal.name == "bob"
    assert f"{old} {LEAK}" in caplog.text

    rotate(tmp_path, "dht")
    assert not keys_in((tmp_path / "ca.crt").read_bytes())
    rotate(tmp_path, "dht")
    use(tmp_path)
    drop_old(tmp_path)
    caplog.clear()
    assert certificate not in use(tmp_path)
    assert not caplog.messages


def test_an_identity_may_have_any_order(tmp_path: Path) -> None:
    own = Certificates(tmp_path)
    node = own.node("n0")
    parts = PARTS.findall(own.make("ann", "reader").read_bytes())
    earlier = PARTS.findall(own.make("ann", "reader", days=-0.1).read_bytes())
    assert len(parts) == 3
    for disguise in DISGUISES.values():
        for content in (parts, parts[::-1], [parts[1], parts[0], parts[2]], [*earlier[:2], *parts]):
            shake_hands(node, identity_of(write_key(tmp_path, disguise(b"".join(content)), "mixed.pem")))


def test_a_truncated_file_is_reported(tmp_path: Path) -> None:
    content = Certificates(tmp_path).make("ann", "reader").read_bytes()
    key, certificate, _ = PARTS.findall(content)
    for size in range(0, len(content) - 1, 97):
        with pytest.raises(ConfigError, match=r"is truncated|holds no|has no CA"):
            identity_of(write_key(tmp_path, content[:size], "half.pem"))
    for wrong, why in (
        (content.replace(certificate[100:130], b"!" * 30), "damaged certificate"),
        (content.replace(key[60:80], b"A" * 20), "damaged private key|matches its key"),
        (packed(ed25519.Ed25519PrivateKey.generate()) + content[len(key) :], "matches its key"),
    ):
        with pytest.raises(ConfigError, match=why):
            identity_of(write_key(tmp_path, wrong, "half.pem"))


@pytest.mark.parametrize("form", [PrivateFormat.PKCS8, PrivateFormat.TraditionalOpenSSL])
def test_an_encrypted_key_never_prompts_for_a_passphrase(form: PrivateFormat, tmp_path: Path) -> None:
    key, certificate = site_authority()
    sealed = key.private_bytes(Encoding.PEM, form, BestAvailableEncryption(b"x"))
    path = write_key(tmp_path, certificate + sealed)
    with pytest.raises(ConfigError, match=rf"{path}: its private key is encrypted.*openssl pkey -in"):
        open_authority(tmp_path, "dht")
    with pytest.raises(ConfigError, match=r"its private key is encrypted"):
        identity_of(path)


def test_an_expired_ca_is_reported(tmp_path: Path) -> None:
    key, certificate = site_authority(days=-3)
    write_key(tmp_path, packed(key) + certificate)
    with pytest.raises(IdentityRefused, match=r"ca.key: the CA CN=site .* expired at .*agi-dht docs security"):
        use(tmp_path)
    for _ in range(2):
        rotate(tmp_path, "dht")
    drop_old(tmp_path)
    assert authority_for_users(tmp_path, "dht").trusted != certificate
    use(tmp_path)


def test_certificates_pass_the_strict_checks_of_others(tmp_path: Path) -> None:
    """Python 3.13 and versions before 0.5.0 validate strictly."""
    own = Certificates(tmp_path)
    node = own.node("n0")
    user = own.user("client")
    for context in (node.server, user.client):
        context.verify_flags |= ssl.VERIFY_X509_STRICT
    shake_hands(node, user)


def test_a_certificate_signed_by_a_user_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    own = Certificates(tmp_path)
    node = own.node("n0")
    ann = own.make("ann", "reader")
    key, certificate, _ = PARTS.findall(ann.read_bytes())
    monkeypatch.setattr("agi.core.dht.security.authority.may_sign", lambda each: True)
    made = Authority(key, certificate, "ann").issue(Principal("dht", USER, "eve", ("admin",)))
    chain = write_key(tmp_path, b"".join([*PARTS.findall(made)[:2], certificate]), "eve.pem")
    eve = own.user("ann")
    eve.client.load_cert_chain(chain)
    with pytest.raises(ssl.SSLCertVerificationError, match="invalid CA certificate"):
        shake_hands(node, eve)


@pytest.mark.linux
def test_identities_load_without_memfd_create(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """conda's Python lacks `os.memfd_create`."""
    monkeypatch.delattr("os.memfd_create", raising=False)
    assert use(tmp_path / "certs")
