"""Encryption at rest: encrypts records with AES-256-GCM before a store writes them to a disk or a server.

This is envelope encryption. Records are encrypted with a data key, which the node generates at each start. The store
keeps the data keys in its metadata, wrapped with a master key from the key file. Rotating the master key therefore
rewraps the data keys and touches no records.

    encrypted record:  0xFF | data key number (3) | counter (8) | ciphertext and tag (record + 16)

The first 12 bytes are the nonce. It never repeats, because no data key encrypts after a restart. The record's key is
authenticated as associated data, so a record moved to another key fails to decrypt. No plaintext record starts with
0xFF, which would be a version in the year 6394, so a store can hold both kinds. Once the store is fully encrypted, it
rejects plaintext records as tampering.
"""

from __future__ import annotations

import asyncio
import os
import secrets
from collections.abc import Mapping
from itertools import count
from pathlib import Path

import msgspec
import structlog
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from agi.core.dht.errors import DHTError, KeyFileUnusable, StorageCorrupt
from agi.core.dht.protocol.formats.record import verify
from agi.core.dht.protocol.replication.hints import Hint
from agi.core.dht.results import EncryptionStatus
from agi.core.dht.runtime.tasks import cancel_all
from agi.core.dht.storage import data_keys
from agi.core.dht.storage.base import Count, RecordStore
from agi.core.dht.storage.data_keys import DataKey, StoredDataKeys
from agi.core.dht.storage.key_file import Key, read_keys

_log = structlog.get_logger("agi.core.dht.storage.encryption")

MARK = b"\xff"
HEAD_BYTES = 4
NONCE_BYTES = 12
DATA_KEYS_MAX = 1000
"""Each start of a node adds a data encryption key. Above this many, a background pass re-encrypts all records with the
latest one and drops the others."""
WATCH_S = 10.0
"""How often the key file is checked for changes."""
_HINT = b"\xff"
"""Prefixes a hint's name in the AES-GCM associated data, so that an encrypted hint cannot pass as a key's record.
Users' keys are UTF-8, so none starts with this byte."""


class RecordCipher:
    """Encrypts and decrypts the records of one open store.

    Attributes:
        key_id: the id of the master key that wraps the data keys; empty before `start`.
        whole: whether the store is fully encrypted.
    """

    def __init__(self, key_file: Path) -> None:
        self._path = key_file
        self._forget()

    @classmethod
    def for_reading(cls, key_file: Path, kept: StoredDataKeys) -> RecordCipher:
        """Returns a cipher that only decrypts, with these data keys. Raises KeyFileUnusable, StorageCorrupt."""
        cipher = cls(key_file)
        cipher._take(kept, {key.id: key for key in read_keys(key_file)})
        return cipher

    def _forget(self) -> None:
        self.key_id = ""
        self.whole = False
        self._secrets: dict[int, bytes] = {}
        self._ciphers: dict[bytes, AESGCM] = {}
        self._saving = asyncio.Lock()
        self._watching: asyncio.Task[None] | None = None
        self._seen: object = None

    async def start(self, store: RecordStore, *, has_remnants: bool = False) -> None:
        """Loads an open store's data keys, and generates a new one, which is durable before any record uses it.

        Raises KeyFileUnusable if the key file does not match the data.

        Args:
            has_remnants: whether the store's files may keep deleted records, so that an empty store needs a pass too.
        """
        self._forget()
        self._seen, keys = await asyncio.to_thread(self._read)
        kept = await data_keys.load(store)
        if kept is None:
            self.whole = not has_remnants and await _is_empty(store)
        else:
            self._take(kept, {key.id: key for key in keys})
        number = max(self._secrets, default=0) + 1
        self._use(number, secrets.token_bytes(32))
        head = self._latest = MARK + number.to_bytes(3, "big")
        self._encrypt = self._ciphers[head].encrypt
        self._nonces = count(int.from_bytes(head, "big") << 64)
        await self._save(store, keys[0])
        self._watching = asyncio.create_task(self._watch(store), name="watch key file")

    async def stop(self) -> None:
        """Stops watching the key file. Records can still be encrypted and decrypted."""
        watching = self._watching
        self._watching = None
        if watching is not None:
            await cancel_all((watching,))

    def _take(self, kept: StoredDataKeys, keys: Mapping[str, Key]) -> None:
        for held in kept.keys:
            if held.by not in keys:
                has = ", ".join(keys)
                raise KeyFileUnusable(
                    f"the data is encrypted with key {held.by}, but {self._path} has only {has}; add that key to it"
                )
        found = [_unwrap(held, keys[held.by], kept.whole) for held in kept.keys]
        self.whole = kept.whole and None not in found
        for held, secret in zip(kept.keys, found, strict=True):
            secret = secret or _unwrap(held, keys[held.by], False)
            if secret is None:
                raise StorageCorrupt(f"the store's data key {held.number} failed authentication")
            self._use(held.number, secret)

    def _use(self, number: int, secret: bytes) -> None:
        self._secrets[number] = secret
        self._ciphers[MARK + number.to_bytes(3, "big")] = AESGCM(secret)

    async def _save(self, store: RecordStore, key: Key) -> None:
        """Stores the data keys, wrapped with this master key."""
        async with self._saving:
            cipher = AESGCM(key.secret)
            held = []
            for number, secret in self._secrets.items():
                nonce = secrets.token_bytes(NONCE_BYTES)
                held.append(DataKey(number, key.id, nonce + cipher.encrypt(nonce, secret, _bound(number, self.whole))))
            await data_keys.save(store, StoredDataKeys(held, self.whole))
            self._key = key
            self.key_id = key.id

    def state(self) -> EncryptionStatus:
        return {"key": self.key_id, "whole": self.whole}

    # --- the hot path

    def encrypt(self, key: bytes, record: bytes) -> bytes:
        nonce = next(self._nonces).to_bytes(NONCE_BYTES, "big")
        return nonce + self._encrypt(nonce, record, key)

    def decrypt(self, key: bytes, stored: bytes) -> bytes:
        """Decrypts a record. Raises StorageCorrupt if it was modified or belongs to another key."""
        if stored[:1] != MARK:
            if self.whole:
                raise StorageCorrupt(f"the record of key {key[:64]!r} is plaintext, but the store is fully encrypted")
            return stored  # Written before encryption was enabled.
        cipher = self._ciphers.get(stored[:HEAD_BYTES])
        if cipher is None:
            raise StorageCorrupt(f"the record of key {key[:64]!r} is encrypted with an unknown data key")
        try:
            return cipher.decrypt(stored[:NONCE_BYTES], stored[NONCE_BYTES:], key)
        except (InvalidTag, ValueError):
            raise StorageCorrupt(f"the encrypted record of key {key[:64]!r} was modified or moved") from None

    def verify(self, key: bytes, stored: bytes) -> bytes:
        """Decrypts a record and verifies its checksum. Raises StorageCorrupt."""
        return verify(key, self.decrypt(key, stored))

    def unverified_start(self, stored: bytes) -> bytes:
        """Decrypts the first bytes of a record without authenticating them, to tell which version a damaged copy had.
        Returns nothing if its data key is unknown."""
        if stored[:1] != MARK:
            return stored
        secret = self._secrets.get(int.from_bytes(stored[1:HEAD_BYTES], "big"))
        if secret is None or len(stored) < NONCE_BYTES:
            return b""
        decryptor = Cipher(algorithms.AES(secret), modes.GCM(stored[:NONCE_BYTES])).decryptor()
        return decryptor.update(stored[NONCE_BYTES:])

    def encrypt_hint(self, hint: Hint) -> Hint:
        return msgspec.structs.replace(hint, record=self.encrypt(_HINT + hint.name, hint.record))

    def decrypt_hint(self, hint: Hint) -> Hint:
        """Decrypts a hint in place. Raises StorageCorrupt like `decrypt`."""
        hint.record = self.decrypt(_HINT + hint.name, hint.record)
        return hint

    # --- re-encryption

    @property
    def has_work(self) -> bool:
        """Whether records must be rewritten in the background, because some may still be plaintext or too many data
        keys are in use."""
        return not self.whole or len(self._secrets) > DATA_KEYS_MAX

    def wants(self, stored: bytes) -> bool:
        """Whether the background pass must encrypt or re-encrypt this record."""
        if len(self._secrets) > DATA_KEYS_MAX:
            return stored[:HEAD_BYTES] != self._latest
        return stored[:1] != MARK

    async def finish_pass(self, store: RecordStore) -> None:
        """Called once background re-encryption has covered every record. Marks the store as fully encrypted and, if
        there were too many data keys, drops all but the latest."""
        if len(self._secrets) > DATA_KEYS_MAX:
            number = int.from_bytes(self._latest[1:], "big")
            self._secrets = {number: self._secrets[number]}
            self._ciphers = {self._latest: self._ciphers[self._latest]}
        self.whole = True
        await self._save(store, self._key)

    # --- master key rotation

    def _read(self) -> tuple[object, list[Key]]:
        return _state(self._path), read_keys(self._path)

    async def _watch(self, store: RecordStore) -> None:
        while True:
            await asyncio.sleep(WATCH_S)
            await self.check_key_file(store)

    async def check_key_file(self, store: RecordStore) -> None:
        """Rewraps the data keys if the key file's first key has changed. Keeps the old master key if that fails."""
        try:
            if await asyncio.to_thread(_state, self._path) == self._seen:
                return
            seen, keys = await asyncio.to_thread(self._read)
            if keys[0].id != self.key_id:
                before = self.key_id
                await self._save(store, keys[0])
                _log.info("key_changed", key=self.key_id, before=before)
            self._seen = seen
        except DHTError as error:
            _log.warning("key_file_not_taken", error=str(error), seals_with=self.key_id)
        except Exception:  # noqa: BLE001  # nothing awaits this task, and the next check may succeed
            _log.exception("key_file_not_taken", seals_with=self.key_id)


def _state(path: Path) -> object:
    """Returns a fingerprint that changes when the file does, or None if the file cannot be found."""
    try:
        status = os.stat(path)  # noqa: PTH116  # runs in a thread; a broken symlink is not an error
    except OSError:
        return None
    return status.st_ino, status.st_mtime_ns, status.st_size, status.st_mode


async def _is_empty(store: RecordStore) -> bool:
    count = await store.count()
    hints = await store.load_hints(b"", 1)
    has_hints = hints.hints or hints.damaged or hints.next
    return count == Count(0, True) and not has_hints


def _bound(number: int, whole: bool) -> bytes:
    """Returns the AES-GCM associated data for wrapping a data key. It includes the "fully encrypted" flag `whole`, so
    clearing that flag requires the master key."""
    return b"%d whole" % number if whole else b"%d" % number


def _unwrap(held: DataKey, key: Key, whole: bool) -> bytes | None:
    """Decrypts a data key. Returns None if it was not wrapped with this master key and `whole` flag."""
    nonce = held.wrapped[:NONCE_BYTES]
    wrapped = held.wrapped[NONCE_BYTES:]
    try:
        return AESGCM(key.secret).decrypt(nonce, wrapped, _bound(held.number, whole))
    except (InvalidTag, ValueError):
        return None
