"""Every codec returns a seeded random value as it was given, or refuses to write it."""

from __future__ import annotations

import random
import warnings
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta, timezone
from fractions import Fraction

import numpy as np
import pytest

from agi.core.dht import RAW, TEXT, Arrays, InvalidRequest, InvalidValue, Json, MessagePack
from agi.core.dht.client.jobs.results import NO_CODECS, decode_result
from agi.core.dht.protocol.formats.metadata import pack_fields, unpack_fields

TIME_UNITS = "Y", "M", "D", "h", "s", "ms", "us", "ns", "as"


@dataclass
class Reading:
    value: float


def random_text(rng: random.Random) -> str:
    return "".join(chr(rng.choice((0, 65, 233, 0x4E2D, 0x1F600))) for _ in range(rng.randint(0, 4)))


def random_scalar(rng: random.Random):
    integer = rng.choice((1, -1)) * ((1 << rng.choice((0, 8, 53, 63, 64, 100))) + rng.randint(-1, 1))
    return rng.choice(
        (
            None,
            True,
            integer,
            rng.uniform(-1, 1) * 10.0 ** rng.randint(-300, 300),
            random_text(rng),
            rng.randbytes(3),
            Fraction(rng.randint(1, 9), rng.randint(1, 3)),
            np.uint64(abs(integer) % (1 << 64)),
            np.float32(rng.random()),
            np.longdouble(1) / rng.randint(1, 3),
        )
    )


def random_value(rng: random.Random, depth: int = 0):
    shape = rng.random()
    if depth > 2 or shape < 0.5:
        return random_scalar(rng)
    if shape < 0.75:
        return [random_value(rng, depth + 1) for _ in range(rng.randint(0, 2))]
    return {random_text(rng): random_value(rng, depth + 1) for _ in range(rng.randint(0, 2))}


def through(codec):
    return codec.encode, codec.decode


WAYS = {
    "Json": through(Json()),
    "MessagePack": through(MessagePack()),
    "result": (NO_CODECS.encode_result, decode_result),
    "metadata": (lambda value: pack_fields({"x": value}), lambda data: unpack_fields(data)["x"]),
}


def round_trips(encode, decode, values):
    """Yields each value that is accepted, with what is read back. That can be written back."""
    for value in values:
        try:
            stored = encode(value)
        except (InvalidValue, InvalidRequest):
            continue
        back = decode(stored)
        yield value, back
        encode(back)


@pytest.mark.parametrize("way", WAYS)
def test_a_value_is_kept_or_refused(way: str) -> None:
    rng = random.Random(1)
    pairs = [*round_trips(*WAYS[way], (random_value(rng) for _ in range(1500)))]
    assert 700 < len(pairs) < 1500
    assert [value for value, back in pairs if value != back] == []


@pytest.mark.filterwarnings("ignore:MessagePack gives")
@pytest.mark.parametrize("way", WAYS)
def test_a_numpy_time_keeps_its_unit_and_precision_or_is_refused(way: str) -> None:
    times = [np.datetime64(count, unit) for unit in TIME_UNITS for count in (1000, 1_234_567)]
    pairs = [*round_trips(*WAYS[way], times)]
    assert len(pairs) >= 10
    assert [time for time, back in pairs if not isinstance(back, str | date) or np.datetime64(back) != time] == []
    durations = [np.timedelta64(5, unit) for unit in TIME_UNITS]
    assert all(isinstance(back, str) for _, back in round_trips(*WAYS[way], durations))


@pytest.mark.filterwarnings("ignore:MessagePack gives")
@pytest.mark.parametrize("way", WAYS)
def test_nat_is_stored_as_none(way: str) -> None:
    with warnings.catch_warnings(action="ignore"):  # NumPy has deprecated the generic unit.
        missing = [kind("NaT", unit) for kind in (np.datetime64, np.timedelta64) for unit in (*TIME_UNITS, "generic")]
    encode, decode = WAYS[way]
    assert decode(encode(missing)) == [None] * len(missing)


@pytest.mark.filterwarnings("ignore:MessagePack gives")
@pytest.mark.parametrize("kind", [Json, MessagePack])
def test_a_type_restores_a_value_exactly_or_the_write_is_refused(kind) -> None:
    numbers = [Reading((1 << bits) + 1) for bits in range(48, 63)]
    assert [*round_trips(*through(kind(Reading)), numbers)] == [(each, each) for each in numbers[:5]]
    durations = [np.timedelta64(5, unit) for unit in TIME_UNITS]
    assert [*round_trips(*through(kind(timedelta)), durations)] == [(each, each.item()) for each in durations[2:7]]


@pytest.mark.parametrize("codec", [Json(), Json(list), MessagePack(), MessagePack(list)])
def test_whatever_depth_is_written_can_be_read(codec) -> None:
    def nested():
        value = []
        for depth in range(20_000):
            value = [value]
            if depth < 1100 or depth % 1000 == 0:
                yield value

    written = 0
    for value in nested():
        try:
            stored = codec.encode(value)
        except InvalidValue:
            continue
        codec.decode(stored)
        written += 1
    assert written > 100


def test_messagepack_returns_an_aware_datetime_in_utc() -> None:
    time = datetime(2027, 1, 1, 12, tzinfo=timezone(timedelta(hours=2)))
    back = MessagePack().decode(MessagePack().encode(time))
    assert (back, back.tzinfo) == (time, UTC)


def test_bytes_text_and_arrays_are_kept() -> None:
    rng = random.Random(2)
    for _ in range(100):
        data = rng.randbytes(16 * rng.randint(0, 4))
        text = random_text(rng)
        array = np.frombuffer(data, rng.choice((">u8", "<f2", "c16", "M8[ns]", "m8[M]", (bytes, 4)))).reshape(-1, 1)
        back = Arrays().decode(Arrays().encode(array))
        assert (RAW.decode(RAW.encode(data)), TEXT.decode(TEXT.encode(text))) == (data, text)
        assert (back.dtype, back.shape, back.tobytes()) == (array.dtype, array.shape, data)
