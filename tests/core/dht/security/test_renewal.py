"""A running node keeps reloading its certificate directory, and nothing that it finds there can stop it."""

from __future__ import annotations

import asyncio
import shutil
import threading
import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from certificates import PARTS, Certificates, shake_hands
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    PrivateFormat,
    load_pem_private_key,
)
from structlog.testing import capture_logs
from waiting import HANG_S, until

from agi.core.dht.errors import DHTError
from agi.core.dht.node.auth.guard import Guard
from agi.core.dht.protocol.access import NODE, Principal
from agi.core.dht.security import authority, certificates
from agi.core.dht.security.authority import issue_to_file, open_authority
from agi.core.dht.security.files import write_file
from agi.core.dht.security.identity import Identity, identity_of
from agi.core.dht.security.node_certificate import node_identity


def given(tmp_path: Path, own: Certificates) -> Path:
    """Returns a certificate directory that a node can use without the CA key."""
    folder = tmp_path / "given"
    folder.mkdir()
    shutil.copy(own.folder / "ca.crt", folder)
    shutil.copy(own.make("n0", kind=NODE), folder)
    return folder


def sealed(good: bytes) -> bytes:
    key, *rest = PARTS.findall(good)
    form = Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(b"x")
    return b"".join([load_pem_private_key(key, None).private_bytes(*form), *rest])


BAD: dict[str, tuple[str, Callable[[Certificates, bytes], bytes]]] = {
    "empty": ("holds no", lambda own, good: b""),
    "half written": ("is truncated", lambda own, good: good[: len(good) // 3]),
    "encrypted": ("encrypted", lambda own, good: sealed(good)),
    "random bytes": ("convert it to PEM", lambda own, good: bytes(range(256)) * 9),
    "ended": ("expired at", lambda own, good: own.make("n0", kind=NODE, days=-0.1).read_bytes()),
    "of another node": ("identifies node n1", lambda own, good: own.make("n1", kind=NODE).read_bytes()),
    "of a user": ("identifies user n0", lambda own, good: own.make("n0", "admin").read_bytes()),
    "of another authority": (
        "not issued by any CA in this file",
        lambda own, good: Certificates(own.folder / "other").make("n0", kind=NODE).read_bytes(),
    ),
}


ALSO_AUTHORITIES = ["empty", "half written", "random bytes", "of another authority"]


@pytest.mark.parametrize(
    ("file", "kind"), [("n0.pem", kind) for kind in BAD] + [("ca.crt", kind) for kind in ALSO_AUTHORITIES]
)
def test_invalid_new_file_leaves_the_previous_certificate_in_use(file: str, kind: str, tmp_path: Path) -> None:
    why, worse = BAD[kind]
    own = Certificates(tmp_path / "own")
    folder = given(tmp_path, own)
    identity = node_identity(folder, "dht", "n0", [], plain=False)
    before = identity.parts
    good = (folder / file).read_bytes()
    (folder / file).write_bytes(worse(own, (folder / "n0.pem").read_bytes()))
    for _ in range(2):  # The error persists while the file is bad.
        with pytest.raises(DHTError, match=why):
            identity.refresh()
        assert identity.trouble
        assert identity.parts == before
    identity.check()
    shake_hands(identity, own.user("client"))
    (folder / file).write_bytes(good)
    assert identity.refresh()
    assert not identity.trouble


@pytest.mark.parametrize("issues", [True, False], ids=["issues its own", "was given one"])
def test_a_temporarily_missing_directory_gets_no_new_ca(issues: bool, tmp_path: Path) -> None:
    own = Certificates(tmp_path / "own")
    folder = own.folder if issues else given(tmp_path, own)
    identity = node_identity(folder, "dht", "n0", [], plain=False)
    folder.rename(tmp_path / "away")
    folder.mkdir()  # The empty mount point.
    with pytest.raises(DHTError, match="has no certificate for node n0"):
        identity.refresh()
    assert not list(folder.iterdir())
    assert identity.changes == 1
    folder.rmdir()
    (tmp_path / "away").rename(folder)
    identity.refresh()
    assert not identity.trouble


@pytest.mark.parametrize("has_key", [True, False], ids=["with ca.key", "without"])
def test_a_directory_that_is_mounted_late_is_used(has_key: bool, tmp_path: Path) -> None:
    own = Certificates(tmp_path / "own")
    place = tmp_path / "certs"
    identity = node_identity(place, "dht", "n0", [], plain=False)  # An empty directory gets a new CA.
    place.rename(tmp_path / "hidden")
    (own.folder if has_key else given(tmp_path, own)).rename(place)
    assert identity.refresh()
    shake_hands(identity, identity_of(place / "client.pem" if has_key else tmp_path / "own/client.pem"))


class Ahead(datetime):
    """A clock that is three days ahead."""

    @classmethod
    def now(cls, tz: object = None) -> datetime:  # type: ignore[override]  # only UTC is asked for
        return datetime.now(UTC) + timedelta(days=3)


def test_a_certificate_issued_with_a_fast_clock_is_reissued(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as ahead:
        ahead.setattr(certificates, "datetime", Ahead)
        ahead.setattr(authority, "_now", Ahead.now)
        ahead.setattr("agi.core.dht.security.node_certificate.time.time", lambda: Ahead.now().timestamp())
        identity = node_identity(tmp_path, "dht", "n0", [], plain=False)
    assert identity.refresh(), "the certificate would count in two days"
    shake_hands(identity, identity_of(issue_to_file(*_client(tmp_path))))
    assert not identity.refresh()


def _client(folder: Path) -> tuple[authority.Authority, Path, Principal, list[str], float]:
    return open_authority(folder, "dht")[0], folder, Principal("dht", "user", "ann", ("reader",)), [], 1


def test_a_not_yet_valid_certificate_is_checked_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    own = Certificates(tmp_path / "own")
    folder = given(tmp_path, own)
    identity = node_identity(folder, "dht", "n0", [], plain=False)
    with monkeypatch.context() as ahead:
        ahead.setattr(certificates, "datetime", Ahead)
        ahead.setattr(authority, "_now", Ahead.now)
        early = own.make("n0", kind=NODE, days=9).read_bytes()
    (folder / "n0.pem").write_bytes(early)
    for _ in range(2):
        with pytest.raises(DHTError, match="clock or the issuer's is wrong"):
            identity.refresh()
    monkeypatch.setattr(certificates, "datetime", Ahead)  # Three days later.
    assert identity.refresh()
    assert identity.principal.until > time.time() + 8 * 86400


async def test_node_logs_a_bad_certificate_once_and_keeps_running(tmp_path: Path) -> None:
    folder = given(tmp_path, Certificates(tmp_path / "own"))
    good = (folder / "n0.pem").read_bytes()
    guard = Guard(node_identity(folder, "dht", "n0", [], plain=False), "dht")
    with capture_logs() as lines:
        looking = asyncio.create_task(guard.keep_fresh())
        for content, said in ((sealed(good), 1), (sealed(good), 1), (good, 2)):
            write_file(folder / "n0.pem", content, 0o600)  # Half a file would be another error.
            guard.reload_now.set()
            await until(lambda said=said: not guard.reload_now.is_set() and len(lines) >= said)  # type: ignore[misc]
    assert not looking.done()
    looking.cancel()
    assert [line["event"] for line in lines] == ["certificate_not_loaded", "certificate_loaded"]
    assert "n0.pem: its private key is encrypted" in lines[0]["error"]


@pytest.mark.real_time
async def test_a_hanging_directory_blocks_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """As on NFS while its server is down."""
    identity = node_identity(tmp_path, "dht", "n0", [], plain=False)
    asked = threading.Event()
    answers = threading.Event()
    answered = []

    def read() -> None:
        asked.set()
        answered.append(answers.wait(HANG_S))

    monkeypatch.setattr(identity, "_read", read)
    guard = Guard(identity, "dht")
    guard.reload_now.set()
    looking = asyncio.create_task(guard.keep_fresh())
    await asyncio.to_thread(asked.wait)
    identity.check()
    answers.set()
    await until(lambda: bool(answered))
    assert answered == [True]
    looking.cancel()


def test_a_client_warns_once_of_an_identity_that_it_cannot_use(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    path = Certificates(tmp_path).make("ann", "reader")
    identity: Identity = identity_of(path)
    path.write_bytes(sealed(path.read_bytes()))
    for _ in range(3):
        identity.check()
    assert len(caplog.messages) == 1
    assert "the previous identity stays in use" in caplog.text


@pytest.mark.parametrize("directory", ["own", "other", "."])
def test_a_relative_identity_survives_chdir(directory: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    own = Certificates(tmp_path / "own")
    own.make("ann", "reader")
    Certificates(tmp_path / "other").make("ann", "admin")
    monkeypatch.chdir(own.folder)
    identity = identity_of("ann.pem")
    monkeypatch.chdir(tmp_path / directory)
    own.make("ann", "writer")
    identity.check()
    assert identity.principal.roles == ("writer",)
