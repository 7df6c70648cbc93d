"""How the Linux services interpret what the kernel reports."""

from __future__ import annotations

import os
import socket
import struct
from pathlib import Path
from unittest import mock

import pytest

from agi.core.dht import system

pytestmark = pytest.mark.linux


@pytest.mark.parametrize(("kind", "other"), [("9p", "ext4"), ("nfs4", "xfs"), ("lustre", "tmpfs"), ("btrfs", "9p")])
@pytest.mark.parametrize(
    "mounts",
    [
        pytest.param(["{device} / /elsewhere rw - {kind}", "0:0 / {path} rw - {other}"], id="device"),
        pytest.param(["0:0 / {path} rw shared:1 master:2 - {kind}", "0:0 / / rw - {other}"], id="longest path"),
        pytest.param(["0:0 / {path} rw - {other}", "0:0 / {path} rw - {kind}"], id="last mount"),
        pytest.param(["0:0 / / rw - {kind}", "0:0 / {path.parent}/my rw - {other}"], id="whole names"),
    ],
)
def test_file_system_type_comes_from_the_mount_table(tmp_path: Path, mounts: list[str], kind: str, other: str) -> None:
    """On 9p, statfs(2) reports the server's type, so a shared directory would pass for a local one."""
    directory = tmp_path / "my data"
    directory.mkdir()
    number = directory.stat().st_dev
    path = Path(str(directory).replace(" ", r"\040"))
    device = f"{os.major(number)}:{os.minor(number)}"
    table = "".join(f"2 1 {mount} source rw\n" for mount in mounts)
    files = {Path("/proc/self/mountinfo"): table.format(device=device, path=path, kind=kind, other=other).encode()}
    with mock.patch.object(Path, "read_bytes", lambda file: files[file]):
        scope = system.lock_scope(directory)
    assert scope == ("local" if kind == "btrfs" else f"{system.boot_id()} {number}")


@pytest.mark.parametrize("error", [FileNotFoundError, PermissionError])
def test_no_directory_is_local_if_the_mount_table_is_hidden(tmp_path: Path, error: type[OSError]) -> None:
    with mock.patch.object(Path, "read_bytes", side_effect=error):
        assert system.lock_scope(tmp_path) != "local"


@pytest.mark.parametrize("user", [1000, 2**31, 2**32 - 2])
def test_a_peer_is_recognised_with_any_user_id(user: int) -> None:
    sock = mock.Mock(getsockopt=lambda *_: struct.pack("iII", 1, user, user))
    for own in (user, user - 1):
        with mock.patch.object(os, "getuid", return_value=own):
            assert system.is_own_user(sock) == (own == user)


@pytest.mark.parametrize("backlog", [0, 8])
def test_a_live_socket_is_not_replaced_even_if_its_backlog_is_full(tmp_path: Path, backlog: int) -> None:
    with system.short_path(str(tmp_path / "s")) as path:
        with system.bind_local(Path(path)) as first, socket.socket(socket.AF_UNIX) as waiting:
            first.listen(backlog)
            waiting.connect(path)
            with pytest.raises(OSError, match="another process listens there"):
                system.bind_local(Path(path)).close()
        system.bind_local(Path(path)).close()
