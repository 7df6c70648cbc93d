"""The building blocks of the settings schema: field declarations and value parsers."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass, field
from ipaddress import IPv6Address
from typing import Generic, TypeVar, cast

from agi.core.dht.errors import DHTError
from agi.core.dht.types import Consistency, format_address, parse_address

T = TypeVar("T")
AUTO = "auto"
PORT_MAX = 65535
PREFIXES_MAX = 32
PREFIX_BYTES_MAX = 64


class UnmetRequirement(ValueError):
    """A parser's error whose message continues a sentence that starts with the setting's name: "must be ..."."""


@dataclass(frozen=True, slots=True)
class Kind(Generic[T]):
    """A setting's type. `accepts` describes the valid values, and `parse` converts text or raises ValueError."""

    accepts: str
    parse: Callable[[str], T]


@dataclass(frozen=True, slots=True)
class Knob:
    """A setting's type and documentation. For a numeric setting, `more` and `less` describe the drawback of a higher
    and of a lower value."""

    kind: Kind[object]
    doc: str
    unit: str
    more: str
    less: str
    secret: bool


def knob(
    default: T, kind: Kind[T], doc: str, *, unit: str = "", more: str = "", less: str = "", secret: bool = False
) -> T:
    row = Knob(cast(Kind[object], kind), doc, unit, more, less, secret)
    return field(default=default, metadata={"knob": row})


def integer(low: int, high: int) -> Kind[int]:
    def parse(text: str) -> int:
        if not re.fullmatch(r"[+-]?[0-9]+", text) or not low <= int(text) <= high:
            raise UnmetRequirement(f"must be an integer from {low} to {high}")
        return int(text)

    return Kind(f"integer, {low} to {high}", parse)


def number(low: float, high: float) -> Kind[float]:
    def parse(text: str) -> float:
        try:
            value = float(text)
        except ValueError:
            value = float("nan")
        if not low <= value <= high:  # This also refuses NaN.
            raise UnmetRequirement(f"must be a number from {low:g} to {high:g}")
        return value

    return Kind(f"number, {low:g} to {high:g}", parse)


def choice(*names: str) -> Kind[str]:
    def parse(text: str) -> str:
        if text.lower() == "false" and "off" in names:  # YAML tools rewrite an unquoted `off` as `false`.
            return "off"
        if text.lower() not in names:
            raise UnmetRequirement(f"must be one of {', '.join(names)}")
        return text.lower()

    return Kind(" or ".join(f"`{name}`" for name in names), parse)


def text(accepts: str, pattern: str) -> Kind[str]:
    def parse(given: str) -> str:
        if not re.fullmatch(pattern, given):
            raise UnmetRequirement(f"must be {accepts}")
        return given

    return Kind(accepts, parse)


def _address(given: str) -> str:
    if not given:
        return ""
    try:
        return format_address(*parse_address(given))
    except DHTError as error:
        raise ValueError(str(error)) from None


def _addresses(given: str) -> tuple[str, ...]:
    return tuple(_address(part.strip()) for part in given.split(",") if part.strip())


def _prefixes(given: str) -> tuple[str, ...]:
    parts = tuple(part.strip() for part in given.split(",") if part.strip())
    if len(parts) > PREFIXES_MAX or any(len(part.encode()) > PREFIX_BYTES_MAX for part in parts):
        raise UnmetRequirement(f"must be at most {PREFIXES_MAX} prefixes of at most {PREFIX_BYTES_MAX} bytes")
    return parts


def _port_or_off(given: str) -> str:
    if given.lower() in ("off", "false"):  # YAML tools rewrite an unquoted `off` as `false`.
        return "off"
    if not re.fullmatch(r"[0-9]+", given) or int(given) > PORT_MAX:
        raise UnmetRequirement(f"must be off or an integer from 0 to {PORT_MAX}")
    return str(int(given))


def integer_or_auto(low: int, high: int) -> Kind[int | None]:
    number_of = integer(low, high)

    def parse(given: str) -> int | None:
        if given.lower() == AUTO:
            return None
        try:
            return number_of.parse(given)
        except ValueError:
            raise UnmetRequirement(f"must be {AUTO} or an integer from {low} to {high}") from None

    return Kind(f"`{AUTO}` or integer, {low} to {high}", parse)


def _security_mode(given: str) -> str:
    return _SECURITY_MODES.parse("off" if given.lower() == "false" else given)  # See `_port_or_off`.


def _users(given: str) -> tuple[str, ...]:
    return tuple(part.strip() for part in given.split(",") if part.strip())


def _host_names(given: str) -> tuple[str, ...]:
    names = tuple(part.strip() for part in given.split(",") if part.strip())
    for name in names:
        if not re.fullmatch(r"(\*\.)?[\w-]{1,63}(\.[\w-]{1,63})*", name, re.ASCII):
            try:
                IPv6Address(name)
            except ValueError:
                raise UnmetRequirement("must be host names or IP addresses, without ports") from None
    return names


def _boolean(given: str) -> bool:
    if given.lower() not in ("true", "false"):
        raise UnmetRequirement("must be true or false")
    return given.lower() == "true"


def _consistency(given: str) -> Consistency:
    try:
        return Consistency.parse(given)
    except DHTError:
        raise UnmetRequirement("must be one of ONE, QUORUM, ALL, LINEARIZABLE") from None


ADDRESS = Kind("host:port, [ipv6]:port or empty", _address)
ADDRESSES = Kind("list of host:port or [ipv6]:port; comma-separated outside YAML", _addresses)
PREFIXES = Kind("list of prefixes; comma-separated outside YAML", _prefixes)
PORT_OR_OFF = Kind(f"`off` or integer, 0 to {PORT_MAX}", _port_or_off)
_SECURITY_MODES = choice("required", "optional", "off")
SECURITY_MODE = Kind(_SECURITY_MODES.accepts, _security_mode)
HOST_NAMES = Kind("list of host names or IP addresses; comma-separated outside YAML", _host_names)
USERS = Kind("list of user names or ids; comma-separated outside YAML", _users)
BOOLEAN = Kind("`true` or `false`", _boolean)
LEVEL = Kind("`ONE`, `QUORUM`, `ALL` or `LINEARIZABLE`", _consistency)
NODE_ID = text("up to 128 printable ASCII characters without spaces, or empty", r"[!-~]{0,128}")
LABEL = text("up to 253 letters, digits, '.', '_' and '-', or empty", r"[A-Za-z0-9._-]{0,253}")
"""As long as a DNS name, so that a machine's name can be a rack."""
