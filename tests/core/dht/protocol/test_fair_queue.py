"""Fair queueing of the clients that update one key."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from agi.core.dht.errors import InvalidRequest
from agi.core.dht.protocol.formats.record import HEADER, hlc_of, pack
from agi.core.dht.protocol.registers.consensus import (
    IF_ABSENT,
    IF_EQUALS,
    IF_VERSION,
    PUT,
    overtaken,
    register_of,
    state_of,
    validate,
)
from agi.core.dht.protocol.registers.fair_queue import BACK_S, HELD_S, ClientRetryTimes, WaitQueue
from agi.core.dht.protocol.registers.operations import apply
from agi.core.dht.protocol.wire.messages import Op


def test_writes_are_taken_in_arrival_order() -> None:
    queue: WaitQueue[str] = WaitQueue(ClientRetryTimes())
    assert not queue
    assert queue.take(0.0) is None
    for client in (b"a", b"b", b"c"):
        assert queue.join(client, f"write of {client!r}", 0.0) is None
    assert queue.join(b"b", "newer", 0.0) == "write of b'b'"
    assert [queue.take(0.0) for _ in range(4)] == ["write of b'a'", "newer", "write of b'c'", None]
    assert not queue


def test_refused_client_gets_a_temporary_reservation() -> None:
    queue: WaitQueue[int] = WaitQueue(ClientRetryTimes())
    queue.join(b"a", 1, 0.0)
    queue.join(b"b", 2, 0.0)
    assert queue.take(0.0) == 1
    queue.reserve_turn(b"a", 0.0)
    assert queue.take(BACK_S / 2) is None
    assert queue.due() == BACK_S
    queue.join(b"a", 3, BACK_S / 2)
    assert [queue.take(BACK_S / 2) for _ in range(2)] == [3, 2]
    queue.reserve_turn(b"a", 0.0)
    queue.join(b"b", 4, 0.0)
    assert queue.take(BACK_S) == 4, "it did not come back"
    assert not queue


def test_a_reservation_keeps_the_next_write_of_its_client() -> None:
    queue: WaitQueue[int] = WaitQueue(ClientRetryTimes())
    queue.join(b"a", 1, 0.0)
    assert queue.take(0.0) == 1
    queue.join(b"b", 2, 0.0)
    queue.join(b"a", 3, 0.0)  # The client has given up on the first write.
    queue.reserve_turn(b"a", 0.0)
    assert [queue.take(0.0) for _ in range(3)] == [3, 2, None]


def test_distant_client_gets_a_longer_reservation() -> None:
    times = ClientRetryTimes()
    for turn, (until, took_s) in enumerate([(BACK_S, 0.2), (0.4, 0.01), (BACK_S, 9.0), (BACK_S, 0.4), (0.5, 0.4)]):
        queue: WaitQueue[int] = WaitQueue(times)
        queue.reserve_turn(b"a", 10.0 * turn)
        assert queue.due() == pytest.approx(10.0 * turn + until)
        queue.join(b"a", 1, 10.0 * turn + took_s)


def test_queued_write_times_out_and_its_client_keeps_its_place() -> None:
    queue: WaitQueue[int] = WaitQueue(ClientRetryTimes())
    for at, client in enumerate((b"a", b"b", b"c")):
        queue.join(client, at, 0.1 * at)
    assert queue.due() == HELD_S
    assert queue.take_overdue(HELD_S - 0.01) == []
    assert queue.take_overdue(0.1 + HELD_S) == [0, 1]
    queue.join(b"b", 11, 0.3)
    queue.join(b"a", 10, 0.3)
    assert [queue.take(0.3) for _ in range(3)] == [10, 11, 2]


def test_only_the_first_reservation_sets_the_deadline() -> None:
    queue: WaitQueue[int] = WaitQueue(ClientRetryTimes())
    queue.join(b"a", 1, 0.0)
    queue.join(b"b", 2, 0.0)
    assert queue.take_overdue(HELD_S) == [1, 2]
    queue.join(b"a", 3, HELD_S + 0.04)
    late = HELD_S + BACK_S + 0.01
    assert queue.due() > late, "b is late, but a is the first"
    assert queue.take(late) == 3
    assert queue.take(late) is None
    assert not queue


def test_only_an_outdated_update_is_refused_early_with_the_current_value() -> None:
    state = state_of(pack(b"k", b"present", 500, 1, 3))
    record = register_of(b"k", bytes([0x80]) + bytes(15), state)

    def ended(version: int, *, retry: bool = False, now_ms: int = 0, found: bytes | None = record) -> tuple[int, bytes]:
        op = Op(bytes(16), b"k", PUT, IF_VERSION, b"new", version, retry=retry, turn=b"me")
        result = overtaken(op, found, now_ms)
        if result is None:
            return 0, b""
        assert result.error is not None
        assert result.record is not None
        assert hlc_of(result.record) == result.version
        assert apply(op, b"k", state, now_ms, lambda above: above + 1)[1] == result, "a round says the same"
        return result.version, result.record[HEADER:]

    assert ended(499) == (500, b"present")
    assert ended(500) == ended(501) == ended(499, found=None) == (0, b"")
    assert ended(499, retry=True) == (0, b""), "it may have taken effect already"
    expiring = register_of(b"k", bytes([0x80]) + bytes(15), replace(state, expires_ms=1000))
    assert ended(499, found=expiring, now_ms=1000) == (0, b"")


def test_only_version_conditions_are_refused_early() -> None:
    """Another coordinator may have deleted the key, or stored the old value again."""
    record = register_of(b"k", bytes([0x80]) + bytes(15), state_of(pack(b"k", b"present", 500, 1, 3)))
    for condition in (IF_ABSENT, IF_EQUALS):
        assert overtaken(Op(bytes(16), b"k", PUT, condition, b"new", turn=b"me"), record, 0) is None


@pytest.mark.parametrize("version", [0, -1, 1 << 63])
def test_if_version_must_be_positive(version: int) -> None:
    with pytest.raises(InvalidRequest, match="version must be positive"):
        validate(Op(bytes(16), b"k", PUT, IF_VERSION, b"new", version))
