"""The services' protobuf messages: their encoding, and conversion from and to dicts."""

from __future__ import annotations

import re

import pytest
from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message
from google.protobuf.struct_pb2 import Struct, Value

from agi.core.dht import InvalidRequest, InvalidValue, SyncDHTClient, cognitive
from agi.core.dht.cli.api_reference import render
from agi.core.dht.cognitive import (
    AgentState,
    AgentStates,
    MemoryIndex,
    MemoryRef,
    PlanCache,
    PlanGraph,
    PlanStep,
    Proto,
    ServiceDirectory,
    Sessions,
    SkillDefinition,
    SkillRegistry,
    as_dict,
)


def text(number: int, value: str | bytes) -> bytes:
    """Encodes a length-delimited protobuf field."""
    raw = value.encode() if isinstance(value, str) else value
    return bytes([number << 3 | 2, len(raw)]) + raw


def number(number: int, value: int) -> bytes:
    return bytes([number << 3, value])


def test_plan_encoding_matches_agi_hpc() -> None:
    step = b"".join(
        [
            text(1, "s1"), number(2, 4), number(3, 2), text(4, "act"), text(5, "wipe"), text(6, "s0"), number(7, 1),
            text(8, "wet"), text(8, "slow"), text(9, "cloth"), text(10, text(1, "side") + text(2, "left")),
        ]
    )  # fmt: skip
    data = text(1, "p1") + text(2, "tidy") + text(3, step) + text(4, text(1, "k") + text(2, "v")) + number(5, 3)
    plan = Proto(PlanGraph).decode(data)
    assert as_dict(plan) == {
        "plan_id": "p1",
        "goal_text": "tidy",
        "steps": [
            {
                "step_id": "s1",
                "index": 4,
                "level": 2,
                "kind": "act",
                "description": "wipe",
                "parent_id": "s0",
                "requires_simulation": True,
                "safety_tags": ["wet", "slow"],
                "tool_id": "cloth",
                "params": {"side": "left"},
            }
        ],
        "metadata": {"k": "v"},
        "schema_version": 3,
    }
    assert Proto(PlanGraph).encode(as_dict(plan)) == data


def test_skill_encoding_matches_agi_hpc() -> None:
    parameter = text(1, "cup") + text(2, "str") + text(3, "which") + number(4, 1) + text(5, "red")
    action = number(1, 1) + text(2, "move") + text(3, "to it") + text(4, "arm") + text(5, text(1, "v") + text(2, "1"))
    data = b"".join([text(i, f"f{i}") for i in range(1, 7)]) + text(7, parameter) + text(8, action)
    skill = Proto(SkillDefinition).decode(data)
    assert [skill.skill_id, skill.name, skill.description, skill.category] == ["f1", "f2", "f3", "f4"]
    assert (list(skill.preconditions), list(skill.postconditions)) == (["f5"], ["f6"])
    assert as_dict(skill)["parameters"][0] == {
        "name": "cup", "param_type": "str", "description": "which", "required": True, "default_value": "red"
    }  # fmt: skip
    assert as_dict(skill)["actions"][0] == {
        "sequence": 1, "action_type": "move", "description": "to it", "tool_id": "arm", "parameters": {"v": "1"}
    }  # fmt: skip
    assert Proto(SkillDefinition).encode(skill) == data


def test_struct_data_round_trips() -> None:
    data = {"n": 3, "f": 0.5, "none": None, "yes": True, "list": [1, {"deep": "x"}, []], "dict": {}}
    state = Proto(AgentState).message({"agent_id": "a", "data": data})
    assert as_dict(state) == {"agent_id": "a", "data": data, "metadata": {}, "updated_ms": 0}
    assert as_dict(AgentState())["data"] is None
    assert as_dict(MemoryRef())["success"] is None


def test_errors_name_the_field() -> None:
    for wrong, message in (
        ({"goal": "tea"}, 'PlanGraph has no field named "goal"; its fields are plan_id, goal_text, steps, '),
        ({"steps": [{}, {"step": 1}]}, r'no field named "step" in steps\[1\]; its fields are step_id, index, '),
        ({"steps": ["boil"]}, r"expected a PlanStep or a dict of its fields in steps\[0\]; got str. They are step_id"),
        ({"steps": [""]}, "expected a PlanStep"),
        ({"steps": [MemoryRef()]}, "expected a PlanStep .* got MemoryRef"),
        ({"steps": {"step_id": "boil"}}, "steps must be a list; got {'step_id'"),
        ({"schema_version": "x"}, "schema_version"),
        (3, "expected a PlanGraph or a dict of its fields; got int"),
    ):
        with pytest.raises(InvalidValue, match=message):
            Proto(PlanGraph).encode(wrong)  # type: ignore[arg-type]


def test_a_dict_may_hold_messages_and_json_names() -> None:
    plan = PlanGraph(goal_text="tea", steps=[PlanStep(safety_tags=["hot"])])
    for given in (
        {"goalText": "tea", "steps": [{"safetyTags": ["hot"]}]},
        {"goal_text": "tea", "steps": plan.steps, "metadata": None},
        {"goal_text": "tea", "steps": (step for step in [{"safety_tags": ("hot",)}])},
    ):
        assert Proto(PlanGraph).message(given) == plan


@pytest.mark.parametrize("empty", ["", b"", {}])
def test_anything_empty_is_an_empty_list(empty: object) -> None:
    assert Proto(PlanStep).message({"safety_tags": empty}) == PlanStep()


@pytest.mark.parametrize("tags", ["wet", ("wet",), {"wet"}, dict.fromkeys(["wet"])])
@pytest.mark.parametrize("container", [list, iter])
def test_a_string_is_one_item_of_a_list(tags, container) -> None:
    step = {"safety_tags": tags}
    assert Proto(PlanGraph).message({"steps": container([step])}).steps[0].safety_tags == ["wet"]
    assert step == {"safety_tags": tags}


@pytest.mark.parametrize("kind", [Struct, Value])
def test_a_type_with_its_own_json_form_takes_that(kind: type[Message]) -> None:
    assert MessageToDict(Proto(kind).message({"any name": "text"})) == {"any name": "text"}


def test_the_error_and_the_reference_list_every_field_of_every_record() -> None:
    records = [kind for kind in vars(cognitive).values() if isinstance(kind, type) and issubclass(kind, Message)]
    assert PlanStep in records
    for kind in records:
        names = list(as_dict(kind()))
        with pytest.raises(InvalidValue, match=f"its fields are {', '.join(names)}$"):
            Proto(kind).message({"unknown": 1})
        assert re.findall(r"^    (\w+): ", render(kind), re.MULTILINE) == names
    for line in ("steps: list[PlanStep]", "metadata: dict[str, str]", "schema_version: int", "goal_text: str"):
        assert line in render(PlanGraph)


def test_services_refuse_the_wrong_kind_of_client(sync_client: SyncDHTClient) -> None:
    for service in (AgentStates, MemoryIndex, PlanCache, ServiceDirectory, Sessions, SkillRegistry):
        name = service.__name__
        for wrong in (sync_client, "localhost:7000", None):
            with pytest.raises(
                InvalidRequest, match=f"{name} requires a DHTClient; got .* For sync code, use Sync{name}"
            ):
                service(wrong)  # type: ignore[arg-type]


def test_proto_works_as_a_client_codec(sync_client: SyncDHTClient) -> None:
    view = sync_client.map("plan:", codec=Proto(PlanGraph))
    view["p1"] = PlanGraph(plan_id="p1")
    assert view["p1"].plan_id == "p1"
    del view["p1"]
