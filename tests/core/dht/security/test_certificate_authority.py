"""The CA directory and the identities that it issues."""

from __future__ import annotations

import contextlib
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from certificates import PARTS, Certificates

from agi.core.dht import system
from agi.core.dht.errors import ConfigError, IdentityRefused
from agi.core.dht.protocol.access import NODE
from agi.core.dht.security.authority import drop_old, open_authority, rotate
from agi.core.dht.security.identity import identity_of
from agi.core.dht.security.node_certificate import RENEW_AFTER_S, node_identity


def test_nodes_that_start_together_on_an_empty_directory_get_one_ca(tmp_path: Path) -> None:
    folder = tmp_path / "certs"
    with ThreadPoolExecutor(16) as pool:
        found = list(pool.map(lambda _: open_authority(folder, "dht"), range(16)))
    assert sum(made for _, made in found) == 1
    assert len({authority.trusted for authority, _ in found}) == 1
    assert sorted(path.name for path in folder.iterdir()) == [".gitignore", "admin.pem", "ca.crt", "ca.key"]
    if system.HAS_FILE_MODES:
        assert {path.name for path in folder.iterdir() if path.stat().st_mode & 0o077} == {".gitignore", "ca.crt"}
    identity_of(folder / "admin.pem").check()


def test_interrupted_ca_creation_is_completed(tmp_path: Path) -> None:
    _, made = open_authority(tmp_path, "dht")
    assert made
    (tmp_path / "ca.crt").unlink()
    authority, made = open_authority(tmp_path, "dht")
    assert not made
    assert (tmp_path / "ca.crt").read_bytes() == authority.trusted


@pytest.mark.parametrize(
    ("folder", "mode", "reached_by"),
    [
        (0o755, 0o600, "nobody"),
        (0o700, 0o666, "nobody"),
        (0o755, 0o444, "others"),
        (0o755, 0o604, "others"),
        (0o755, 0o640, "a group"),  # As Kubernetes mounts secrets.
        (0o750, 0o444, "a group"),  # As Compose creates secrets, in a private directory.
        (0o750, 0o446, "others"),  # The group may even change it.
    ],
)
@pytest.mark.posix
def test_key_is_read_only_if_its_file_or_directory_is_private(
    folder: int, mode: int, reached_by: str, tmp_path: Path
) -> None:
    path = Certificates(tmp_path).make("ann", "reader")
    path.chmod(mode)
    tmp_path.chmod(folder)
    if reached_by == "nobody" or (reached_by == "a group" and path.stat().st_uid == 0):
        identity_of(path)
        return
    with pytest.raises(ConfigError, match=rf"other users can read it: run `chmod 600 {path}`, or `chmod 700`"):
        identity_of(path)


def test_an_invalid_identity_is_reported_with_the_reason(tmp_path: Path) -> None:
    own = Certificates(tmp_path / "own")
    other = Certificates(tmp_path / "other")
    with pytest.raises(IdentityRefused, match=r"the certificate of user old expired at .*`agi-dht certs`"):
        identity_of(own.make("old", "admin", days=-0.1))
    alien = tmp_path / "alien.pem"
    made = other.make("ann", "admin").read_text().split("-----END CERTIFICATE-----\n")[0]
    alien.write_text(made + "-----END CERTIFICATE-----\n" + (tmp_path / "own/ca.crt").read_text())
    alien.chmod(0o600)
    with pytest.raises(IdentityRefused, match=r"the certificate of user ann was not issued by any CA in this file"):
        identity_of(alien)
    for content, reason in (("", "no certificate"), ((tmp_path / "own/ca.crt").read_text(), "holds no key")):
        alien.write_text(content)
        with pytest.raises(ConfigError, match=reason):
            identity_of(alien)
    with pytest.raises(ConfigError, match=r"none.pem cannot be read: (No such file|.*not f[io]u?nd)"):
        identity_of(tmp_path / "none.pem")


@pytest.mark.real_time
def test_a_clock_that_is_an_hour_off_does_no_harm(tmp_path: Path) -> None:
    """Certificates are backdated by a day. If the clock is years off, the error shows both times."""
    path = Certificates(tmp_path).make("ann", "reader")
    program = "import sys; from agi.core.dht.security.identity import identity_of; identity_of(sys.argv[1])"
    for hours, fails in ((-1, False), (1, False), (-1000, True)):
        moved = (
            "import datetime, sys; real = datetime.datetime\n"
            "class Moved(real):\n"
            "    @classmethod\n"
            f"    def now(cls, tz=None): return real.now(tz) + datetime.timedelta(hours={hours})\n"
            f"datetime.datetime = Moved\n{program}"
        )
        ran = subprocess.run([sys.executable, "-c", moved, str(path)], capture_output=True, text=True, check=False)
        assert bool(ran.returncode) == fails, ran.stderr
        assert not fails or "this clock or the issuer's is wrong" in ran.stderr


def test_a_node_issues_its_certificate_and_renews_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    identity = node_identity(tmp_path / "certs", "dht", "127.0.0.1:7000", ["127.0.0.1"], plain=False)
    first = identity.parts
    assert identity.principal[:3] == ("dht", NODE, "127.0.0.1:7000")
    assert not identity.refresh()
    now = identity.principal.until
    monkeypatch.setattr("agi.core.dht.security.node_certificate.time.time", lambda: now - RENEW_AFTER_S)
    assert identity.refresh()
    assert identity.parts != first


def test_node_without_the_ca_uses_its_preissued_certificate(tmp_path: Path) -> None:
    own = Certificates(tmp_path / "kept apart")
    there = tmp_path / "certs"
    there.mkdir()
    (there / "ca.crt").write_bytes((own.folder / "ca.crt").read_bytes())
    with pytest.raises(ConfigError, match=r"no certificate for node n3: run `agi-dht certs node n3`"):
        node_identity(there, "dht", "n3", [], plain=False)
    own.make("n3", kind=NODE).replace(there / "n3.pem")
    identity = node_identity(there, "dht", "n3", [], plain=False)
    assert identity.principal.name == "n3"
    assert not identity.refresh()
    own.make("n3", kind=NODE).replace(there / "n3.pem")
    assert identity.refresh(), "a renewed file is read again"
    parts = PARTS.findall((there / "n3.pem").read_bytes())
    (there / "n3.pem").write_bytes(b"".join(reversed(parts)))
    assert identity.refresh(), "the key may be its last part"
    own.make("n4", kind=NODE).replace(there / "n3.pem")
    with pytest.raises(ConfigError, match="identifies node n4 in cluster dht, not node n3"):
        node_identity(there, "dht", "n3", [], plain=False)


def test_an_inconsistent_ca_directory_is_refused(tmp_path: Path) -> None:
    own = Certificates(tmp_path / "own")
    other = Certificates(tmp_path / "other")
    (own.folder / "ca.crt").write_bytes((other.folder / "ca.crt").read_bytes())
    with pytest.raises(ConfigError, match=r"ca.crt does not trust the CA in .*ca.key"):
        open_authority(own.folder, "dht")
    (own.folder / "ca.key").unlink()
    with pytest.raises(ConfigError, match=r"has no ca.key: issue certificates on the machine that has it"):
        open_authority(own.folder, "dht")


@pytest.mark.parametrize("name", ["n3.pem", "node.pem"])
def test_a_preissued_certificate_without_ca_crt_gets_no_new_ca(name: str, tmp_path: Path) -> None:
    own = Certificates(tmp_path / "kept apart")
    own.make("n3", kind=NODE).replace(tmp_path / name)
    with contextlib.suppress(ConfigError):
        node_identity(tmp_path, "dht", "n3", [], plain=False)
    trusted = (own.folder / "ca.crt").read_bytes()
    (tmp_path / "ca.crt").write_bytes(trusted)
    assert node_identity(tmp_path, "dht", "n3", [], plain=False).parts.trusted == trusted


@pytest.mark.parametrize("length", [3, 64])
def test_a_new_ca_has_a_name_of_its_own(length: int, tmp_path: Path) -> None:
    cluster = "c" * length
    rotate(tmp_path, cluster)
    rotate(tmp_path, cluster)
    Certificates(tmp_path, cluster).make("n3", kind=NODE)
    assert drop_old(tmp_path) == []
