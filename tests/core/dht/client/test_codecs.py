"""Which values each codec accepts, and how they are read back."""

from __future__ import annotations

import copy
import enum
import io
import math
import pickle
import warnings
from dataclasses import dataclass, make_dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any
from uuid import UUID

import msgspec
import numpy
import pytest

from agi.core.dht import RAW, TEXT, Arrays, Codec, InvalidValue, Json, MessagePack


class Colour(enum.Enum):
    RED = 1


class Odd(enum.Enum):
    NAN = math.nan


@dataclass
class Plan:
    steps: Any
    owner: str = ""


class Run(msgspec.Struct, rename="camel", tag=True, omit_defaults=True, eq=False):
    best_loss: Any
    note: str = ""


class Row(msgspec.Struct, array_like=True, tag=True):
    cells: Any


DAY = datetime(2024, 2, 29, tzinfo=UTC)
NAN = float("nan")


@pytest.mark.parametrize(
    "value",
    [
        NAN, math.inf, {"a": [-math.inf]}, b"x", {"a": bytearray(b"x")}, {1, 2}, {"a": frozenset([1])}, {b"a": 1},
        Plan(NAN), Plan({1}), Run(b"x"), Row(NAN), [DAY, (1, (b"x",))], {1: {2: NAN}}, Odd.NAN,
    ],
)  # fmt: skip
def test_json_refuses_values_that_it_would_encode_lossily(value: Any) -> None:
    with pytest.raises(InvalidValue, match="JSON cannot represent"):
        Json().encode(value)


def test_json_suggests_messagepack_only_where_it_would_help() -> None:
    with pytest.raises(InvalidValue, match="cannot represent nan: use MessagePack"):
        Json().encode(NAN)
    with pytest.raises(InvalidValue, match="cannot represent a set: use a type"):
        Json().encode({1})


@pytest.mark.parametrize("value", ["\ud800", object(), {(1, 2): 3}])
def test_json_refuses_unserializable_values(value: Any) -> None:
    with pytest.raises(InvalidValue, match="cannot be written as JSON"):
        Json().encode(value)


@pytest.mark.parametrize(
    ("value", "back"),
    [
        ({"a": [1, 2.5, None, True, "x"]}, {"a": [1, 2.5, None, True, "x"]}),
        (1 << 80, 1 << 80),
        ((1, (2,)), [1, [2]]),
        ({"a": ()}, {"a": []}),
        ({1: "a", 1.5: "b"}, {"1": "a", "1.5": "b"}),
        ([DAY, UUID(int=1)], ["2024-02-29T00:00:00Z", "00000000-0000-0000-0000-000000000001"]),
        ((Colour.RED, Decimal("0.10"), Decimal("NaN")), [1, "0.10", "NaN"]),
        (Plan((1, 2)), {"steps": [1, 2], "owner": ""}),
        (Run(0.5), {"type": "Run", "bestLoss": 0.5}),
        (Row((1,)), ["Row", [1]]),
    ],
)
def test_json_decodes_other_values_to_plain_json_types(value: Any, back: Any) -> None:
    codec = Json()
    assert codec.decode(codec.encode(value)) == back


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (dict[int, bytes], {1: b"x"}),
        (set[int], {1, 2}),
        (datetime, DAY),
        (Colour, Colour.RED),
        (Plan, Plan([1])),
        (dict[str, float], {"a": 1}),
    ],
)
def test_a_type_restores_what_json_cannot_represent(kind: Any, value: Any) -> None:
    for codec in (Json(kind), MessagePack(kind)):
        assert codec.decode(codec.encode(value)) == value


def test_json_refuses_what_its_type_would_not_restore() -> None:
    for kind, value in (
        (dict[str, float], {"a": NAN}),
        (dict[str, float | None], {"a": math.inf}),
        (dict[str, str], {"a": b"x"}),
        (list[int], {1}),
        (list[bytes | int], [b"x", {1}]),
    ):
        with pytest.raises(InvalidValue):
            Json(kind).encode(value)


def test_typed_json_validates_on_decode_not_on_encode() -> None:
    assert Json(Plan).decode(Json(Plan).encode({"steps": 1})) == Plan(1)  # type: ignore[arg-type]
    assert Json(set[int]).decode(Json(set[int]).encode([1])) == {1}  # type: ignore[arg-type]
    stored = Json(list[int]).encode(["a"])  # type: ignore[list-item]
    with pytest.raises(InvalidValue, match="stored value"):
        Json(list[int]).decode(stored)


def test_messagepack_accepts_everything_that_msgspec_encodes() -> None:
    codec = MessagePack()
    for value in ({"a": b"x"}, {1: "a"}, math.inf, DAY, {(1, 2): 3}):
        assert codec.decode(codec.encode(value)) == value
    assert math.isnan(codec.decode(codec.encode([NAN]))[0])
    for value, back, names in (
        ({1}, [1], "set back as list"),
        ([{"a": UUID(int=1)}], [{"a": "00000000-0000-0000-0000-000000000001"}], "UUID back as str"),
        ((Decimal("0.10"),), ["0.10"], "Decimal back as str"),
        (Plan(1), {"steps": 1, "owner": ""}, "Plan back as dict"),
        ([1, {"a": (2,)}], [1, {"a": [2]}], r"tuple back as list: MessagePack\(tuple\) restores it"),
        ({Decimal(1): 2}, {"1": 2}, "Decimal back as str"),
    ):
        with pytest.warns(UserWarning, match=names):
            assert codec.decode(codec.encode(value)) == back
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        pair = MessagePack(tuple[int, tuple[int]])
        assert pair.decode(pair.encode((1, (2,)))) == (1, (2,))
        warnings.filterwarnings("ignore", "MessagePack gives tuple")
        assert codec.decode(codec.encode((1, (2,)))) == [1, [2]]
    for refused in (1 << 64, object()):
        with pytest.raises(InvalidValue, match="MessagePack"):
            codec.encode(refused)


def test_colliding_dict_keys_in_a_field_are_refused() -> None:
    for kind in (make_dataclass("Row", [("table", dict)]), msgspec.defstruct("Row", [("table", dict)])):
        for codec in (Json(), Json(kind)):
            with pytest.raises(InvalidValue, match="two dict keys collide"):
                codec.encode(kind({1: "a", "1": "b"}))
            assert codec.encode(kind({1: "a", "2": "b"})) == b'{"table":{"1":"a","2":"b"}}'


@pytest.mark.filterwarnings("ignore:MessagePack gives")
def test_colliding_dict_keys_are_refused() -> None:
    for codec, value in (
        (Json(), [{"a": {1: "a", "1": "b"}}]),
        (Json(), {"a": ({Decimal(1): "a", "1": "b"},)}),
        (MessagePack(), [{Decimal(1): "a", "1": "b"}]),
    ):
        with pytest.raises(InvalidValue, match="two dict keys collide"):
            codec.encode(value)
    assert Json().encode({1: "a", "2": "b"}) == b'{"1":"a","2":"b"}'


@pytest.mark.parametrize("kind", [Json, MessagePack])
def test_numpy_scalars_are_encoded_as_numbers(kind) -> None:
    codec = kind()
    given = {"loss": numpy.float32(0.5), "step": numpy.int64(3), "done": numpy.bool_(True), "mean": numpy.float64(0.1)}
    assert codec.decode(codec.encode(given)) == {"loss": 0.5, "step": 3, "done": True, "mean": 0.1}
    with pytest.raises(InvalidValue, match=r"ndarray is not serializable; .* shows a codec"):
        codec.encode(numpy.zeros(2))


class Model:
    """A stand-in with the two pydantic model methods that the codecs use."""

    def __init__(self, **fields) -> None:
        self.fields = fields

    def model_dump(self):
        return self.fields

    @classmethod
    def model_validate(cls, fields):
        if "name" not in fields:
            raise ValueError("name: field required")
        return cls(**fields)


@pytest.mark.parametrize("kind", [Json, MessagePack])
def test_pydantic_models_are_decoded_to_their_type(kind) -> None:
    for codec, value in ((kind(Model), Model(name="a")), (kind(list[Model]), [Model(name="a")])):
        back = codec.decode(codec.encode(value))
        back = back[0] if isinstance(back, list) else back
        assert type(back) is Model
        assert back.fields == {"name": "a"}
    with pytest.raises(InvalidValue, match="field required"):
        kind(Model).decode(kind().encode({}))
    assert kind(Decimal).decode(kind(Decimal).encode(Decimal("0.10"))) == Decimal("0.10")


class Aliased(Model):
    """Like a pydantic model whose field has an alias and a default."""

    @classmethod
    def model_validate(cls, fields, *, by_name=None):
        return cls(user_id=fields.get("user_id" if by_name else "userId", 0))


@pytest.mark.parametrize("kind", [Json, MessagePack])
def test_an_aliased_field_keeps_its_value(kind) -> None:
    assert kind(Aliased).decode(kind(Aliased).encode(Aliased(user_id=7))).fields == {"user_id": 7}


@pytest.mark.parametrize("kind", [Json, MessagePack])
def test_a_model_that_cannot_be_read_back_is_rejected(kind) -> None:
    for codec, value in ((kind(Model), Model(other=1)), (kind(list[Model]), [Model(other=1)])):
        with pytest.raises(InvalidValue, match="cannot be read back"):
            codec.encode(value)
    assert kind().decode(kind().encode(None)) is None


def test_json_rejects_what_it_would_alter_in_models_and_numpy_scalars() -> None:
    numpy = pytest.importorskip("numpy")
    for value in (b"hello", float("inf"), numpy.float32("nan")):
        for codec in (Json(Model), Json()):
            with pytest.raises(InvalidValue, match="JSON cannot represent"):
                codec.encode(Model(name=value))


def test_raw_accepts_only_bytes_and_copies_buffers() -> None:
    buffer = bytearray(b"x")
    stored = RAW.encode(buffer)  # type: ignore[arg-type]
    buffer[0] = 0
    assert stored == b"x"
    assert type(stored) is bytes
    with pytest.raises(InvalidValue):
        RAW.encode("x")  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("codec", "value"),
    [(RAW, b"x"), (TEXT, "x"), (Json(), {"a": 1}), (Json(Plan), Plan(1)), (MessagePack(dict[int, int]), {1: 2})],
)
def test_codecs_can_be_pickled_and_copied(codec: Codec[Any], value: Any) -> None:
    for again in (pickle.loads(pickle.dumps(codec)), copy.copy(codec), copy.deepcopy(codec)):
        assert type(again) is type(codec)
        assert again.decode(codec.encode(value)) == value


def _npy(array: Any) -> bytes:
    file = io.BytesIO()
    numpy.save(file, array)
    return file.getvalue()


@pytest.mark.parametrize(
    "array",
    [
        numpy.arange(24.0).reshape(2, 3, 4),
        numpy.arange(24, dtype=">i2").reshape(4, 6).T,
        numpy.arange(24)[::-5],
        numpy.array(7, numpy.float16),
        numpy.zeros((0, 3), bool),
        numpy.array(["é", "text"]),
        numpy.array(["2020-01-01"], "datetime64[D]"),
        numpy.array([(1, [2.0, 3.0])], [("id", "u1"), ("at", "f4", 2)]),
        numpy.ones(1, [(f"column {number}", "u1") for number in range(1000)]),
        numpy.frombuffer(b"read-only", "u1"),
    ],
    ids=lambda array: f"{array.dtype.name}{array.shape}",
)
def test_arrays_round_trip_and_are_writable(array: Any) -> None:
    stored = Arrays().encode(array)
    back = pickle.loads(pickle.dumps(Arrays())).decode(stored)
    assert (back.dtype, back.shape, back.tobytes()) == (array.dtype, array.shape, array.tobytes())
    assert back.flags.writeable
    assert stored == _npy(array)


@pytest.mark.parametrize(
    "value",
    [
        [1],
        b"x",
        numpy.array([{}]),
        numpy.zeros(1, [("a", "O")]),
        numpy.ma.array([1], mask=[1]),
        numpy.array(["a"], "T"),
    ],
    ids=["list", "bytes", "objects", "object field", "masked", "strings"],
)
def test_arrays_codec_refuses_values_that_it_cannot_restore(value: Any) -> None:
    with pytest.raises(InvalidValue, match="the Arrays codec requires"):
        Arrays().encode(value)


def test_arrays_reads_no_pickles_and_no_damaged_values() -> None:
    good = _npy(numpy.arange(4))
    for data in (b"", pickle.dumps([1]), _npy(numpy.array([{}])), good[:-1], good + b"x", good.replace(b"}", b"(")):
        with pytest.raises(InvalidValue, match="the stored value"):
            Arrays().decode(data)


def test_the_errors_for_an_array_name_its_codec() -> None:
    for codec in (RAW, Json(), MessagePack()):
        with pytest.raises(InvalidValue, match="Arrays"):
            codec.encode(numpy.arange(3))


def test_messagepack_refuses_keys_that_only_a_type_can_read_back() -> None:
    cell: Any = make_dataclass("Cell", [("x", int)], frozen=True)
    with pytest.raises(InvalidValue, match="needs a `type`"):
        MessagePack().encode({cell(1): 2})
    typed = MessagePack(dict[cell, int])
    assert typed.decode(typed.encode({cell(1): 2})) == {cell(1): 2}
