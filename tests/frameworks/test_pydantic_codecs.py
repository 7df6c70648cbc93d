"""The codecs with real pydantic models."""

import datetime
import warnings
from typing import Any

import pytest
from pydantic import AliasChoices, BaseModel, Field, computed_field, field_validator

from agi.core.dht import InvalidValue, Json, MessagePack

pytestmark = pytest.mark.parametrize("kind", [Json, MessagePack])


class Row(BaseModel):
    number: str = Field(alias="id")
    id: str = Field(alias="_id")


class Table(BaseModel):
    rows: list[Row]


class Choice(BaseModel):
    a: int = Field(validation_alias=AliasChoices("b", "c"))
    b: int


class ByAlias(Row, serialize_by_alias=True):
    pass


class Strict(BaseModel, strict=True):
    at: datetime.datetime


class Computed(BaseModel, extra="forbid"):
    @computed_field
    def a(self) -> int:
        return 1


def test_an_alias_may_be_the_name_of_another_field(kind) -> None:
    given = {"id": "17", "_id": "abc"}
    row = Row(**given)
    for value in (row, Table(rows=[row]), ByAlias(**given), Choice(b=2).model_copy(update={"a": 1})):
        codec = kind(type(value))
        assert codec.decode(codec.encode(value)).model_dump() == value.model_dump()
    assert kind(Row).decode(kind().encode(given)) == row


class Note(BaseModel):
    tags: set[str] = set()
    data: bytes = b""
    best: float | None = None
    extra: Any = None
    replies: list["Note"] = []


def test_a_model_is_stored_if_it_comes_back_equal(kind) -> None:
    note = Note(tags={"tea", "milk"}, replies=[Note(tags={"no"})])
    with warnings.catch_warnings(action="ignore"):  # MessagePack warns that the model comes back as a dict.
        assert Note.model_validate(kind().decode(kind().encode(note))) == note
        assert Note.model_validate(kind().decode(kind().encode({"a": [note]}))["a"][0]) == note
    assert kind(Note).decode(kind(Note).encode(note)) == note
    assert kind(Note).decode(kind(Note).encode(Note(extra=(1, 2)))).extra == [1, 2]


def test_json_refuses_a_model_that_it_would_alter(kind) -> None:
    for note in (Note(data=b"hello"), Note(best=float("inf")), Note(replies=[Note(extra=b"hello")])):
        if kind is MessagePack:
            assert kind(Note).decode(kind(Note).encode(note)) == note
            continue
        for codec in (kind(), kind(Note)):
            with pytest.raises(InvalidValue, match="JSON cannot represent"):
                codec.encode(note)


def test_a_model_that_rejects_its_own_dump_is_not_stored(kind) -> None:
    for value in (Strict(at=datetime.datetime(2020, 1, 1)), Computed()):
        with pytest.raises(InvalidValue, match="cannot be read back"):
            kind(type(value)).encode(value)


class OwnInit(BaseModel):
    retry_count: int = Field(0, alias="retryCount")

    def __init__(self, **data) -> None:
        super().__init__(**data)


class Extra(OwnInit, extra="allow"):
    pass


class OutAlias(BaseModel, serialize_by_alias=True):
    retry_count: int = Field(0, serialization_alias="retryCount")


class Outer(BaseModel):
    inner: list[OutAlias] = []
    extra: Extra | None = None


class Secret(BaseModel):
    token: str = Field("", alias="Token", exclude=True)


class ByName(OwnInit, populate_by_name=True):
    pass


def test_a_model_that_ignores_a_field_of_its_dump_is_not_stored(kind) -> None:
    nested = Outer(inner=[OutAlias(retry_count=5)]), Outer(extra=Extra(retryCount=5))
    for value in (OwnInit(retryCount=5), Extra(retryCount=5), *nested):
        with pytest.raises(InvalidValue, match=r"must be read back .* as it was.*retry"):
            kind(type(value)).encode(value)
    for value, back in ((OwnInit(), OwnInit()), (ByName(retryCount=5),) * 2, (Secret(Token="t"), Secret())):
        codec = kind(type(value))
        assert codec.decode(codec.encode(value)).model_dump() == back.model_dump()


class Normalized(BaseModel):
    tags: list[str] | None = None
    token: str | None = Field(None, exclude=True)

    @field_validator("tags")
    @classmethod
    def _listed(cls, tags):
        return tags or []

    @computed_field
    def has_token(self) -> bool:
        return self.token is not None


class Square(BaseModel, extra="allow"):
    side: int

    @computed_field
    def area(self) -> int:
        return self.side**2


def test_defaults_computed_fields_and_the_order_of_a_set_are_no_reason_to_refuse_a_model(kind) -> None:
    assert kind(Normalized).decode(kind(Normalized).encode(Normalized(token="t"))).tags == []
    assert kind(Square).decode(kind(Square).encode(Square(side=2))).area == 4
    for number in range(300):
        note = Note(tags={f"{number}-{each}" for each in range(4)}, extra={"pair": (1, 2)})
        assert kind(Note).decode(kind(Note).encode(Note(replies=[note]))).replies[0].tags == note.tags


def test_a_subclass_is_not_stored_as_its_base_class(kind) -> None:
    class Signed(Note):
        author: str = "nobody"

    with pytest.raises(InvalidValue, match="must be read back"):
        kind(Note).encode(Note(replies=[Signed()]))
