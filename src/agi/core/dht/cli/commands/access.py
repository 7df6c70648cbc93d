"""`agi-dht access`: custom roles and user revocation."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click
import msgspec

from agi.core.dht.cli import output
from agi.core.dht.cli.connection import addresses, cluster_options, connection_options
from agi.core.dht.errors import OutcomeUnknown, Unavailable
from agi.core.dht.security import personal

if TYPE_CHECKING:
    from agi.core.dht.protocol.roles import RoleCommand, Table

COMMAND_TIMEOUT_S = 10.0


@click.group(no_args_is_help=True)
def access() -> None:
    """Define roles by key prefix, and revoke users.

    The roles admin, writer and reader are built in. These commands require an admin identity.
    """


@access.command("set")
@click.argument("role")
@click.option("--read", multiple=True, metavar="PREFIX", help="Allow reading keys with this prefix. Repeatable.")
@click.option("--write", multiple=True, metavar="PREFIX", help="Allow writing and deleting keys with this prefix.")
@click.option("--lock", multiple=True, metavar="PREFIX", help="Allow taking locks whose names have this prefix.")
@cluster_options(timeout=False)
def set_role(role: str, read: tuple[str, ...], write: tuple[str, ...], lock: tuple[str, ...]) -> None:
    """Create a role, or replace all of its permissions.

    {user} in a prefix expands to the user's name, which gives each user a private key range. An empty prefix matches
    all keys. Connected users get the new permissions within 2 seconds.

    A scan needs permission for its entire range, a condition on a value needs permission to read it, and a fenced write
    needs permission for its lock.

    The chunks of a large value need the same permission as its key. Deleting them with `delete --large`, or changing
    their TTL, also needs permission to read that key.

    --json prints the same as `access show`.

    Example:

        agi-dht access set agent --read skill: --write 'agent:{user}:'

        agi-dht certs user ann --role agent
    """
    from agi.core.dht.protocol.roles import Role, RoleCommand

    _send_command(RoleCommand("set", role, Role(read, write, lock)))


@access.command()
@click.argument("role")
@cluster_options(timeout=False)
def remove(role: str) -> None:
    """Remove a role. Its users keep the permissions of their other roles.

    --json prints the same as `access show`.

    Example:

        agi-dht access remove agent
    """
    from agi.core.dht.protocol.roles import RoleCommand

    _send_command(RoleCommand("remove", role))


@access.command()
@click.argument("user")
@cluster_options(timeout=False)
def revoke(user: str) -> None:
    """Revoke a user, invalidating all identities issued so far.

    The user's connections are closed within 2 seconds, or when a node that is down reconnects. A Redis connection
    without a subscription stays open, but has no access to keys. To restore access, issue a new identity. Like any
    change of roles, a revocation needs a quorum.

    The nodes also save the revocation in their certificate directory, so it holds in every cluster that uses that.

    If the CA is in the same directory as your own identity, and that directory is writable, revocation works regardless
    of clock skew. Otherwise an unused identity from a machine whose clock was ahead stays valid until you revoke the
    user again, and a new one from a machine whose clock is behind needs `certs user --after`.

    --json prints the same as `access show`.

    Example:

        agi-dht access revoke ann
    """
    from agi.core.dht.protocol.access import ADMIN
    from agi.core.dht.protocol.roles import RoleCommand
    from agi.core.dht.security.authority import file_name, has_authority, renewed_admin
    from agi.core.dht.security.revoked import latest_issue_time, remember, was_issued

    directory = personal.directory_of_identity()
    identity = directory / f"{file_name(user)}.pem"
    if not has_authority(directory):
        _send_command(RoleCommand("revoke", user))
        return
    if not was_issued(identity):
        output.note(f"{directory} has no identity for {user!r}; check the spelling, which is case-sensitive")
    table = _send_command(RoleCommand("revoke", user, made=latest_issue_time(identity)))
    try:
        remember(identity, table.revoked[user])
    except OSError as error:
        output.note(f"{directory} cannot be written ({error.strerror}): a new identity may need `certs user --after`")
    if user == ADMIN and personal.is_directory(directory):  # On a host without a node, nothing else would.
        renewed_admin(directory, personal.CLUSTER)


@access.command()
@cluster_options(timeout=False)
def show() -> None:
    """List the custom roles and the revoked users.

    "(all)" is the empty prefix, which matches everything, and "-" means no access. Without a quorum, this prints one
    node's copy and warns that it may be stale.

    --json prints {"number": count of changes so far, "roles": {name: {"read", "write", "lock": [prefixes]}}, "revoked":
    {user: Unix time in seconds}}.

    Example:

        agi-dht access show
    """
    from agi.core.dht.protocol.roles import SHOW_AT_QUORUM, RoleCommand

    try:
        _send_command(RoleCommand("show", SHOW_AT_QUORUM))
    except (Unavailable, OutcomeUnknown) as error:
        _send_command(RoleCommand("show"))
        output.note(f"this is one node's copy of the roles, which may be stale: {error}")


def _prefix_text(prefix: str) -> str:
    """Formats a prefix so that it cannot be mistaken for no prefix, all keys or several prefixes.

    >>> print(*map(_prefix_text, ["", "agent:{user}:", "-", "(all)", "my notes/"]))
    (all) agent:{user}: '-' '(all)' 'my notes/'
    """
    is_plain = prefix.isprintable() and " " not in prefix and not prefix.startswith(("-", "(", "'", '"'))
    return (prefix if is_plain else repr(prefix)) or "(all)"


def _send_command(order: RoleCommand) -> Table:
    """Sends a request to show or change access control to the first ready node. Prints and returns the resulting
    roles and revoked users."""
    from agi.core.dht.cli.node_queries import ask_any
    from agi.core.dht.protocol.roles import pack, table_of
    from agi.core.dht.security.expiry import iso_time

    table = table_of(ask_any(addresses(connection_options().connect), "access", pack(order), COMMAND_TIMEOUT_S))
    if output.as_json():
        roles = {name: msgspec.structs.asdict(role) for name, role in table.roles.items()}
        output.document({"number": table.number, "roles": roles, "revoked": table.revoked})
        return table
    rows = [
        [name, *(" ".join(map(_prefix_text, part)) or "-" for part in (role.read, role.write, role.lock))]
        for name, role in sorted(table.roles.items())
    ]
    if rows:
        output.table(("role", "read", "write", "lock"), rows)
    for user, at in sorted(table.revoked.items()):
        output.line(f"{user} is revoked: identities issued before {iso_time(at)} are invalid")
    if not rows and not table.revoked:
        output.line("no custom roles; the built-in roles are admin, writer and reader")
    return table
