"""What only Windows needs: access lists, the loopback port of local mode, and files that are open elsewhere.

`make test-windows` runs these under Wine. Other systems skip them.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
from cluster import ThreadedCluster
from waiting import HANG_S, NEVER_S
from wine import not_under_wine

from agi.core.dht import DHTError, SyncDHTClient, system
from agi.core.dht.local_mode import standby
from agi.core.dht.local_mode.address import directory_of
from agi.core.dht.local_mode.lock_files import SOCKET, listener
from agi.core.dht.security.files import write_file

if sys.platform != "win32":
    pytest.skip("needs Windows", allow_module_level=True)

from agi.core.dht.system import windows_api, windows_sockets

PATIENCE_S = 60
enforced = not_under_wine("Wine does not enforce restricted tokens")


@contextlib.contextmanager
def as_another_user() -> Iterator[None]:
    """Gives this thread only the access that every signed-in user has, by disabling the user's own identifier and that
    of the administrators in its token."""
    security = ctypes.WinDLL("advapi32")
    pointer = ctypes.c_void_p
    disabled = (pointer * 4)()  # two pairs of an identifier and its attributes
    for index, name in enumerate((windows_api.own_sid(), "S-1-5-32-544")):
        assert security.ConvertStringSidToSidW(name, ctypes.byref(disabled, 16 * index))
    token = pointer()
    restricted = pointer()
    assert security.OpenProcessToken(pointer(-1), 0xF01FF, ctypes.byref(token))
    assert security.CreateRestrictedToken(token, 1, 2, disabled, 0, None, 0, None, ctypes.byref(restricted))
    assert security.ImpersonateLoggedOnUser(restricted)
    try:
        yield
    finally:
        assert security.RevertToSelf()


@pytest.fixture
def public(tmp_path: Path) -> Path:
    """A directory whose new files every user may read, like those directly below the root of a drive."""
    security = ctypes.WinDLL("advapi32")
    descriptor = ctypes.c_void_p()
    parse = security.ConvertStringSecurityDescriptorToSecurityDescriptorW
    assert parse("D:(A;OICI;FA;;;WD)", 1, ctypes.byref(descriptor), None)
    assert security.SetFileSecurityW(str(tmp_path), 4, descriptor)
    return tmp_path


def other_users_of(path: Path) -> set[str]:
    """Returns those in a file's access list, apart from this user, the administrators and the system."""
    security = ctypes.WinDLL("advapi32")
    descriptor = ctypes.create_string_buffer(4096)
    text = ctypes.c_wchar_p()
    assert security.GetFileSecurityW(str(path), 4, descriptor, len(descriptor), ctypes.byref(ctypes.c_ulong()))
    assert security.ConvertSecurityDescriptorToStringSecurityDescriptorW(descriptor, 1, 4, ctypes.byref(text), None)
    allowed = set(re.findall(r"\(A;[^)]*;([\w-]+)\)", text.value))
    assert allowed, "without an access list, everyone has access"
    return allowed - {windows_api.own_sid(), "BA", "LA", "SY"}


def test_secrets_are_private_in_a_public_directory(public: Path) -> None:
    (public / SOCKET).touch()  # A file that anyone can read must not be reused.
    assert other_users_of(public / SOCKET)
    write_file(public / "key", b"secret", 0o600)
    write_file(public / "certificate", b"known", 0o644)
    system.make_private_directory(public / "state")
    with system.bind_local(public / SOCKET):
        shared = [name for name in (SOCKET, "key", "certificate", "state") if other_users_of(public / name)]
    assert shared == ["certificate"]


@enforced
def test_another_user_cannot_read_the_secrets_of_a_socket(public: Path) -> None:
    with system.bind_local(public / SOCKET):
        assert system.process_at(str(public / SOCKET)) == os.getpid()
        with as_another_user():
            assert system.process_at(str(public / SOCKET)) is None
            with pytest.raises(PermissionError):
                (public / SOCKET).read_bytes()
    assert system.process_at(str(public / SOCKET)) is None


@enforced
def test_another_user_cannot_read_keys_or_list_a_new_store(public: Path) -> None:
    write_file(public / "key", b"secret", 0o600)
    write_file(public / "certificate", b"known", 0o644)
    system.make_private_directory(public / "state")
    assert system.may_write(public / "state")
    assert (public / "key").read_bytes() == b"secret"
    with as_another_user():
        assert (public / "certificate").read_bytes() == b"known"
        assert not system.may_write(public / "state")
        for forbidden in ((public / "key").read_bytes, lambda: list((public / "state").iterdir())):
            with pytest.raises(PermissionError):
                forbidden()


@enforced
def test_another_user_cannot_wake_a_node_on_standby() -> None:
    name = f"agi-dht-test-{os.getpid()}"
    with system.listen_by_name(name), as_another_user():
        assert standby.wake(name) is None


def test_a_node_on_standby_reports_through_a_pipe() -> None:
    name = f"agi-dht-test-{os.getpid()}"
    waiting = standby.listen(name)
    assert waiting is not None
    assert standby.listen(name) is None
    source = standby.wake(name)
    sink = standby.wait(waiting)
    assert source is not None
    assert sink is not None
    os.write(sink, b"report\n")
    os.close(sink)
    assert system.read_report(source, time.monotonic() + PATIENCE_S) == b"report\n"
    os.close(source)


class Recorder(asyncio.Protocol):
    def __init__(self, admitted: asyncio.Queue[asyncio.BaseTransport]) -> None:
        self.connection_made = admitted.put_nowait


@contextlib.asynccontextmanager
async def serving(path: Path) -> AsyncIterator[tuple[tuple[str, int], asyncio.Queue[asyncio.BaseTransport]]]:
    admitted: asyncio.Queue[asyncio.BaseTransport] = asyncio.Queue()
    sock = system.bind_local(path)
    stop = await system.serve_local(asyncio.get_running_loop(), lambda: Recorder(admitted), sock)
    try:
        yield sock.getsockname(), admitted
    finally:
        stop()


@pytest.mark.parametrize("sent", [bytes(16), b"GET / HTTP/1.1\r\n\r\n", b""], ids=["wrong", "http", "silent"])
def test_a_connection_without_the_secret_gets_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, sent: bytes
) -> None:
    async def connect() -> None:
        async with serving(tmp_path / SOCKET) as (address, admitted), asyncio.timeout(PATIENCE_S):
            assert address[0] == "127.0.0.1"
            with monkeypatch.context() as patch, socket.create_connection(address) as stranger:
                patch.setattr(windows_sockets, "_GREETING_S", PATIENCE_S if sent else 0.1)
                stranger.sendall(sent)
                with contextlib.suppress(ConnectionError):
                    assert await asyncio.to_thread(stranger.recv, 100) == b""
            assert admitted.empty()
            with await system.connect_local(asyncio.get_running_loop(), str(tmp_path / SOCKET)) as client:
                assert system.is_own_user(client)
                with contextlib.closing(await admitted.get()) as transport:
                    assert system.is_local(transport)

    system.run(connect())


def test_a_client_refuses_a_listener_without_the_secret(tmp_path: Path) -> None:
    async def connect() -> None:
        async with serving(tmp_path / SOCKET):
            with pytest.raises(ConnectionRefusedError, match="secret"):
                await system.connect_local(asyncio.get_running_loop(), str(tmp_path / SOCKET))

    def forget_secret(path: Path, bind: object = system.bind_local) -> socket.socket:
        sock = bind(path)
        sock.endpoint = sock.endpoint._replace(node_secret=bytes(16))
        return sock

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(system, "bind_local", forget_secret)
        system.run(connect())


def test_the_port_cannot_be_taken_and_an_unrelated_file_is_kept(tmp_path: Path) -> None:
    with system.bind_local(tmp_path / SOCKET) as sock, socket.socket() as rival:
        rival.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        with pytest.raises(OSError):
            rival.bind(sock.getsockname())
        with pytest.raises(OSError, match="another process listens"):
            system.bind_local(tmp_path / SOCKET)
    (tmp_path / "notes").write_bytes(b"mine")
    with pytest.raises(FileExistsError):
        system.bind_local(tmp_path / "notes")


def test_closed_connection_is_detected() -> None:
    ours, theirs = socket.socketpair()
    with ours:
        assert not system.has_ended(ours)
        theirs.close()
        assert ours.recv(1) == b""
        assert system.has_ended(ours)


def test_a_file_is_replaced_once_its_reader_has_finished(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_file(tmp_path / "ca.crt", b"old", 0o644)
    with (tmp_path / "ca.crt").open("rb") as reader:
        monkeypatch.setattr(time, "sleep", lambda _: reader.close())
        write_file(tmp_path / "ca.crt", b"new", 0o644)
        assert reader.closed
    assert (tmp_path / "ca.crt").read_bytes() == b"new"


def test_an_open_value_file_can_be_deleted(tmp_path: Path) -> None:
    path = tmp_path / "values"
    path.write_bytes(b"\r\n\x1a")
    file = system.open_file(path, os.O_RDONLY)
    path.unlink()
    assert system.read_at(file, 3, 0) == b"\r\n\x1a"
    os.close(file)
    assert not path.exists()


@pytest.mark.parametrize(
    ("text", "folder"),
    [
        (r"C:\data\state", r"C:\data\state"),
        ("C:/data/state", r"C:\data\state"),
        ("file:///C:/data/state", r"C:\data\state"),
        (r"\\server\share\state", r"\\server\share\state"),
        (r".\state", str(Path("state").absolute())),
        ("c:7000", None),
    ],
)
def test_which_strings_are_windows_paths(text: str, folder: str | None) -> None:
    assert directory_of(text) == folder


def test_a_client_leaves_the_signal_wakeups_of_the_application_alone() -> None:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        ours.setblocking(False)
        before = signal.set_wakeup_fd(ours.fileno())
        try:
            with contextlib.closing(SyncDHTClient()) as client, pytest.raises(DHTError):
                client.connect("127.0.0.1:1", timeout=0.01)
        finally:
            assert signal.set_wakeup_fd(before) == ours.fileno()


def test_ctrl_c_interrupts_a_waiting_client(nodes: ThreadedCluster) -> None:
    with nodes.client() as client, client.lock("taken", ttl=NEVER_S):
        began = time.monotonic()
        with pytest.raises(KeyboardInterrupt):
            threading.Timer(0.5, signal.raise_signal, [signal.SIGINT]).start()  # Windows also uses another thread.
            with client.lock("taken", timeout=NEVER_S):
                pass
        assert time.monotonic() - began < HANG_S


def test_a_node_stops_when_its_directory_is_emptied_as_far_as_possible(tmp_path: Path) -> None:
    with SyncDHTClient.open(tmp_path, timeout=5, connect_timeout=PATIENCE_S) as client:
        client.put("a", b"1", timeout=PATIENCE_S)
        shutil.rmtree(tmp_path, ignore_errors=True)
        with pytest.raises(DHTError):
            client.put("b", b"2")
    while listener(str(tmp_path)) is not None:
        threading.Event().wait(0.05)
    with SyncDHTClient.open(tmp_path, timeout=PATIENCE_S, connect_timeout=PATIENCE_S) as client:
        assert client.get("a") is None


def test_a_virtual_environment_leaves_no_launcher_that_holds_the_log(tmp_path: Path) -> None:
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / "venv"], check=True)
    (tmp_path / "venv/Lib/site-packages/outer.pth").write_text("\n".join(sys.path))
    program = (
        "import shutil, sys\nfrom agi.core.dht import SyncDHTClient\n"
        "with SyncDHTClient.open(sys.argv[1], timeout=60, connect_timeout=60) as client:\n    client.put('a', b'1')\n"
        "shutil.rmtree(sys.argv[1])"
    )
    subprocess.run([tmp_path / "venv/Scripts/python.exe", "-c", program, tmp_path / "state"], check=True)
