"""Files that people edit are read as their editors save them."""

from __future__ import annotations

from pathlib import Path

import pytest

from agi.core.dht.config import load_config
from agi.core.dht.errors import ConfigError, KeyFileUnusable
from agi.core.dht.launch.host_lists import hosts_named
from agi.core.dht.security.pem import certificates_in
from agi.core.dht.storage.key_file import new_key, read_keys, write_keys


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
def test_key_files_and_settings_may_start_with_a_byte_order_mark(encoding: str, tmp_path: Path) -> None:
    keys = tmp_path / "keys"
    settings = tmp_path / "dht.yaml"
    key = new_key()
    write_keys(keys, [key])
    keys.write_bytes(f"\ufeff# Küche\r\n{key.secret.hex()}\r\n".encode(encoding))
    assert read_keys(keys) == [key]
    settings.write_bytes("\ufeffdht:  # Küche\r\n  node:\r\n    rack: r1\r\n".encode(encoding))
    assert load_config(settings, {}, {}).node.rack == "r1"


@pytest.mark.parametrize("content", [b"#\n# K\xfcche\n", "#\n#".encode("utf-16") + b"\x00\xd8x\x00"])
@pytest.mark.parametrize(
    "read",
    [
        read_keys,
        lambda path: load_config(path, {}, {}),
        lambda path: hosts_named(str(path)),
        lambda path: certificates_in(path.read_bytes(), str(path)),
    ],
)
def test_undecodable_text_is_refused(read, content: bytes, tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.touch(0o600)
    path.write_bytes(content)
    with pytest.raises((ConfigError, KeyFileUnusable), match=r"file: line 2 is not UTF-.* save it as UTF-8"):
        read(path)


@pytest.mark.parametrize(
    "text", ["[" * 100_000, "".join(" " * depth + "a:\n" for depth in range(1000))], ids=["flow", "block"]
)
def test_deeply_nested_settings_are_refused(text: str, tmp_path: Path) -> None:
    (tmp_path / "dht.yaml").write_text(text)
    with pytest.raises(ConfigError, match="nested too deeply"):
        load_config(tmp_path / "dht.yaml", {}, {})
