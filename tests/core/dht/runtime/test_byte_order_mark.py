"""Files that people edit are read as their editors save them."""

from __future__ import annotations

from pathlib import Path

import pytest

from agi.core.dht.config import load_config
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
