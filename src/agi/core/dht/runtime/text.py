"""Decodes text files as editors and shells save them. On Windows, they often start with a byte order mark."""

from __future__ import annotations

import json

from agi.core.dht.errors import ConfigError


def codec_of(start: bytes) -> str:
    """Returns the Unicode codec for a file that starts with these bytes. It removes a byte order mark."""
    return json.detect_encoding(start)


def decode_text(content: bytes, source: object) -> str:
    """Decodes a file that `source` names. Raises ConfigError, which never quotes the content, as it may be a key."""
    try:
        return content.decode(codec_of(content))
    except UnicodeDecodeError as error:
        line = error.object[: error.start].decode(error.encoding, "replace").count("\n") + 1
        raise ConfigError(f"{source}: line {line} is not {error.encoding.upper()} text: save it as UTF-8") from None
