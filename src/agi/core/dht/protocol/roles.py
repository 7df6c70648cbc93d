"""The cluster's table of custom roles and revoked users.

`{user}` in a prefix expands to the user's name, so one role can serve ten thousand agents. Follow it with a character
that names cannot contain, such as ":". With `agent:{user}` alone, ann could read anna's keys.

Certificates are issued offline, on machines whose clocks may be wrong. Issue times and revocation times therefore form
one logical clock. A revocation time is never below any issue time that the cluster has seen or that the CA has written,
and the CA issues the user's next certificate above the revocation time.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import TypeVar

import msgspec

from agi.core.dht.errors import UNREADABLE, InvalidRequest
from agi.core.dht.protocol.access import ADMIN, BUILT_IN, RESERVED, ROLE_NAME, USER_NAME, Permissions, Principal
from agi.core.dht.types import KEY_BYTES_MAX

TABLE_KEY = RESERVED + b"roles"
"""The internal key that stores the cluster's custom roles and revoked users. Clients cannot access it."""
ROLES_BYTES_MAX = 64 * 1024
TABLE_BYTES_MAX = 4 * 1024 * 1024
"""Limits the roles and the revoked users together. A revoked user takes at most 71 bytes."""
PLACEHOLDER = "{user}"
SHOW_AT_QUORUM = "current"
"""The `name` of a `show` command that needs a quorum. Otherwise a node shows its own copy."""
T = TypeVar("T")
_OPEN_END = re.compile(re.escape(PLACEHOLDER) + r"(?:[A-Za-z0-9._-]|$)")


class Role(msgspec.Struct, array_like=True, frozen=True):
    """The key prefixes that a role may read and write, and the prefixes of the lock names that it may acquire."""

    read: tuple[str, ...] = ()
    write: tuple[str, ...] = ()
    lock: tuple[str, ...] = ()


class Table(msgspec.Struct, array_like=True, frozen=True):
    """The cluster's custom roles and revoked users.

    Attributes:
        number: the table's version, incremented by each change.
        revoked: each revoked user's revocation time, in seconds since the Unix epoch. Older certificates are rejected.
        latest: the latest issue time seen in a user certificate that was dated in the future. Revocations are dated no
            earlier than this, so that they cover such certificates too.
    """

    number: int = 0
    roles: dict[str, Role] = {}
    revoked: dict[str, int] = {}
    latest: int = 0


class RoleCommand(msgspec.Struct, array_like=True, frozen=True):
    """A command that changes the cluster's table of roles. `what` is `set` or `remove` for a role, `revoke` for a user,
    or `show`, which changes nothing. With `meet`, a node reports a certificate whose issue time is ahead of its clock.

    Attributes:
        made: the latest issue time of this user's certificates that the sender knows.
    """

    what: str
    name: str = ""
    role: Role = Role()
    made: int = 0


EMPTY = Table()
_encode = msgspec.msgpack.Encoder().encode
_table = msgspec.msgpack.Decoder(Table).decode
_command = msgspec.msgpack.Decoder(RoleCommand).decode


def pack(table: Table | RoleCommand) -> bytes:
    return _encode(table)


def unpack_table(packed: bytes) -> Table:
    """Decodes a role table. Raises InvalidRequest."""
    return _decoded(packed, _table, "table")


def table_of(answer: object) -> Table:
    """Builds the table of custom roles and revoked users from a node's already decoded reply to a role command."""
    return _table(_encode(answer))


def unpack_command(packed: bytes) -> RoleCommand:
    """Decodes a role command. Raises InvalidRequest."""
    return _decoded(packed, _command, "command")


def _decoded(packed: bytes, decode: Callable[[bytes], T], what: str) -> T:
    try:
        return decode(packed)
    except UNREADABLE as error:
        raise InvalidRequest(f"role {what} is malformed or not supported by this version: {error}") from None


def changed(table: Table, command: RoleCommand, now: int) -> Table:
    """Returns the table of roles after applying a command, such as setting a role or revoking a user. Raises
    InvalidRequest."""
    roles = dict(table.roles)
    revoked = dict(table.revoked)
    latest = table.latest

    if command.what == "set":
        _check(command.name, command.role)
        roles[command.name] = command.role
        if len(_encode(roles)) > ROLES_BYTES_MAX:
            raise InvalidRequest(f"the roles would exceed {ROLES_BYTES_MAX} bytes: use {PLACEHOLDER} in prefixes")
    elif command.what == "remove":
        if command.name not in roles:
            raise InvalidRequest(f"there is no role {command.name!r} to remove")
        del roles[command.name]
    elif command.what == "revoke":
        if not USER_NAME.fullmatch(command.name):
            raise InvalidRequest(f"user name must be 1 to 64 letters, digits, '.', '_' or '-'; got {command.name!r}")
        revoked[command.name] = max(now, latest, command.made, revoked.get(command.name, 0))
    elif command.what == "meet":
        latest = max(latest, command.made)
    else:
        raise InvalidRequest(f"unknown role command: {command.what!r}")

    after = Table(table.number + 1, roles, revoked, latest)
    if len(pack(after)) > TABLE_BYTES_MAX:
        raise InvalidRequest(
            f"the role table would exceed {TABLE_BYTES_MAX} bytes with its {len(revoked)} revoked users: to shut out "
            "more users, rotate the CA (see `agi-dht docs security`)"
        )
    return after


def _check(name: str, role: Role) -> None:
    if not ROLE_NAME.fullmatch(name) or name in BUILT_IN:
        raise InvalidRequest(
            f"role name must be 1 to 64 letters, digits, '.', '_' or '-', and not a built-in role; got {name!r}"
        )
    for prefix in (*role.read, *role.write, *role.lock):
        if len(prefix.encode()) > KEY_BYTES_MAX:
            raise InvalidRequest(f"prefix must be at most {KEY_BYTES_MAX} bytes; got {len(prefix.encode())}")
        if _OPEN_END.search(prefix):
            raise InvalidRequest(
                f"{prefix!r} needs a delimiter after {PLACEHOLDER}, such as ':'. Without it, user ann could access "
                "the keys of user anna"
            )


def permissions_of(who: Principal, table: Table) -> Permissions:
    """Returns the union of the permissions of a user's roles. Unknown roles grant nothing."""

    def own(prefixes: tuple[str, ...]) -> tuple[bytes, ...]:
        return tuple(prefix.replace(PLACEHOLDER, who.name).encode() for prefix in prefixes)

    def permissions(name: str) -> Permissions:
        if name in BUILT_IN:
            return BUILT_IN[name]
        role = table.roles.get(name, Role())
        return Permissions(own(role.read), own(role.write), own(role.lock))

    union = Permissions()
    for name in who.roles:
        union |= permissions(name)
    return union


def is_new_admin(who: Principal, after: int) -> bool:
    """Whether this is an admin who may use a node that started at `after`, although it may have missed a revocation. No
    such revocation covers a newer identity."""
    return ADMIN in who.roles and who.since > after


def is_revoked(who: Principal, table: Table) -> bool:
    """Whether the user was revoked after this certificate was issued."""
    return who.name in table.revoked and who.since <= table.revoked[who.name]
