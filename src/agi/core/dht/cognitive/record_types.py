"""Maps key prefixes to message types, so that the services' records can be inspected."""

from __future__ import annotations

import contextlib
import json
from typing import Any

from google.protobuf.message import Message

from agi.core.dht.cognitive.codec import Proto, as_dict
from agi.core.dht.errors import InvalidRequest
from agi.core.dht.proto import dht_cognitive_pb2 as pb

KINDS: dict[str, type[Message]] = {
    "session:": pb.Session,
    "session-part:": pb.Turns,
    "plan:": pb.PlanGraph,
    "agent:": pb.AgentState,
    "skill:": pb.SkillDefinition,
    "skill-versions:": pb.SkillVersions,
    "skill-stats:": pb.SkillStats,
    "mem:": pb.MemoryRef,
    "service:": pb.ServiceInfo,
}


def record_of(key: str, value: bytes) -> Any:
    """Decodes a service's record into a dict. Raises InvalidRequest if the key belongs to no service, and InvalidValue
    if the value cannot be decoded."""
    kind = KINDS.get(key.partition(":")[0] + ":")
    if kind is None:
        raise InvalidRequest(f"key must start with one of {', '.join(KINDS)}; use `agi-dht get` for other keys")
    if kind is pb.Turns and key.endswith(":i"):
        kind = pb.TurnIds
    if kind is pb.PlanGraph and value[:1] == b"{":  # A PlanCache may store JSON; no message starts with `{`.
        with contextlib.suppress(ValueError):
            return json.loads(value)
    return as_dict(Proto(kind).decode(value))
