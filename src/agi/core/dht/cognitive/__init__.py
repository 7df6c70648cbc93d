"""Typed services for agents: sessions, plans, state, skills, memories and service discovery (docs/services.md).

    from agi.core.dht import DHTClient
    from agi.core.dht.cognitive import Sessions

Records are protobuf messages. Any call that takes a message also accepts a dict of its fields, and `as_dict` converts a
message to a dict. Each service has a synchronous version whose name starts with `Sync`.
"""

from agi.core.dht.cognitive.agents import AgentStates, StoredState
from agi.core.dht.cognitive.codec import Proto, as_dict
from agi.core.dht.cognitive.memories import MemoryIndex
from agi.core.dht.cognitive.plans import PlanCache
from agi.core.dht.cognitive.services import ServiceDirectory, Services, SyncServices
from agi.core.dht.cognitive.sessions import Sessions
from agi.core.dht.cognitive.skills import SkillRegistry
from agi.core.dht.cognitive.sync import (
    SyncAgentStates,
    SyncMemoryIndex,
    SyncPlanCache,
    SyncServiceDirectory,
    SyncSessions,
    SyncSkillRegistry,
)
from agi.core.dht.proto.dht_cognitive_pb2 import (
    AgentState,
    MemoryRef,
    PlanGraph,
    PlanStep,
    ServiceInfo,
    Session,
    SkillAction,
    SkillDefinition,
    SkillParameter,
    SkillStats,
    Turn,
)

__all__ = [
    "AgentState",
    "AgentStates",
    "MemoryIndex",
    "MemoryRef",
    "PlanCache",
    "PlanGraph",
    "PlanStep",
    "Proto",
    "ServiceDirectory",
    "ServiceInfo",
    "Services",
    "Session",
    "Sessions",
    "SkillAction",
    "SkillDefinition",
    "SkillParameter",
    "SkillRegistry",
    "SkillStats",
    "StoredState",
    "SyncAgentStates",
    "SyncMemoryIndex",
    "SyncPlanCache",
    "SyncServiceDirectory",
    "SyncServices",
    "SyncSessions",
    "SyncSkillRegistry",
    "Turn",
    "as_dict",
]
