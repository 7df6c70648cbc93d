"""The deduplication table is bounded by its number of keys, and evicts the oldest batches first."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agi.core.dht.protocol.replication import dedup
from agi.core.dht.protocol.replication.dedup import RequestTable


def test_batch_is_identified_by_client_and_sequence_number() -> None:
    table: RequestTable[str] = RequestTable(10)
    table.add("a", 1, "running", 1)
    assert table.get("a", 1) == "running"
    assert table.get("b", 1) is None
    assert table.get("a", 2) is None
    table.update("a", 1, "answer")
    assert table.get("a", 1) == "answer"
    table.update("a", 2, "answer")  # An unknown write is not added.
    assert table.get("a", 2) is None


def test_the_oldest_are_evicted_and_a_late_reply_does_not_restore_them() -> None:
    table: RequestTable[str] = RequestTable(5)
    for number in range(4):
        table.add("a", number, str(number), 2)
    assert [table.get("a", number) for number in range(4)] == [None, None, "2", "3"]
    table.update("a", 0, "late")
    assert table.get("a", 0) is None


def test_oversized_batch_evicts_all_others() -> None:
    table: RequestTable[str] = RequestTable(5)
    table.add("a", 1, "small", 1)
    table.add("a", 2, "large", 100)
    assert table.get("a", 1) is None
    assert table.get("a", 2) == "large"
    table.add("a", 3, "small", 1)
    assert table.get("a", 2) is None
    assert table.get("a", 3) == "small"


def test_dropped_batch_is_forgotten_and_frees_its_space() -> None:
    table: RequestTable[str] = RequestTable(5)
    table.add("a", 1, "kept", 1)
    table.add("a", 2, "dropped", 4)
    table.drop("a", 2)
    table.drop("a", 2)
    table.drop("b", 1)
    table.add("a", 3, "large", 4)
    assert [table.get("a", number) for number in (1, 2, 3)] == ["kept", None, "large"]


def test_an_unseen_batch_is_distinguished_from_an_evicted_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dedup, "CLIENTS_MAX", 2)
    table: RequestTable[str] = RequestTable(1)
    assert table.never_came("a", 0)
    for client, number in (("a", 5), ("a", 3), ("b", 1), ("a", 7), ("c", 2), ("d", 9)):
        table.add(client, number, "", 1)
    # The table holds d's. Of the others, b was seen longest ago, so its number counts for all that are not known.
    new = [(client, number) for client in "abcdx" for number in (1, 2, 3, 7, 8, 9) if table.never_came(client, number)]
    assert new == [
        *(("a", number) for number in (8, 9)),
        *(("b", number) for number in (2, 3, 7, 8, 9)),
        *(("c", number) for number in (3, 7, 8, 9)),
        *(("d", number) for number in (2, 3, 7, 8)),
        *(("x", number) for number in (2, 3, 7, 8, 9)),
    ]


@given(st.lists(st.integers(1, 8), max_size=60), st.integers(1, 20))
def test_table_keeps_the_latest_batches_that_fit(sizes: list[int], keys_max: int) -> None:
    table: RequestTable[int] = RequestTable(keys_max)
    expected: list[int] = []
    for number, size in enumerate(sizes):
        table.add("a", number, number, size)
        expected.append(number)
        while sum(sizes[known] for known in expected) > keys_max and len(expected) > 1:
            del expected[0]
        assert [known for known in range(number + 1) if table.get("a", known) is not None] == expected
