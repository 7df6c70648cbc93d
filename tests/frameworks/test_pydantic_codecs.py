"""The codecs with real pydantic models."""

import datetime

import pytest
from pydantic import AliasChoices, BaseModel, Field, computed_field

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
    inner: list[OutAlias]


class Secret(BaseModel):
    token: str = Field("", alias="Token", exclude=True)


class ByName(OwnInit, populate_by_name=True):
    pass


def test_a_model_that_ignores_a_field_of_its_dump_is_not_stored(kind) -> None:
    for value in (OwnInit(retryCount=5), Extra(retryCount=5), Outer(inner=[OutAlias(retry_count=5)])):
        with pytest.raises(InvalidValue, match="ignores the field retry_count"):
            kind(type(value)).encode(value)
    for value, back in ((OwnInit(), OwnInit()), (ByName(retryCount=5),) * 2, (Secret(Token="t"), Secret())):
        codec = kind(type(value))
        assert codec.decode(codec.encode(value)).model_dump() == back.model_dump()
