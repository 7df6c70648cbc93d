"""The head of a queue against a model: random commands, repeated and late ones, movers and workers that die, and
loads."""

from __future__ import annotations

import random

from agi.core.dht.jobs.backup import merged
from agi.core.dht.protocol.formats.chunked_list import (
    MEMBERS,
    PIECE,
    Segment,
    decode_index,
    encode_chunk,
    members_of,
    packed,
)
from agi.core.dht.protocol.registers import queue_transitions
from agi.core.dht.protocol.registers.queues import (
    AddJobs,
    ChunkStored,
    IndexRead,
    InFlightJob,
    JobClaim,
    NextJobs,
    QueueAnswer,
    QueueCommand,
    WorkersLeft,
    answer_of,
    head_of,
    pack,
)
from agi.core.dht.protocol.registers.slot_table import Slot


class PiecesAndHead:
    """One head and its pieces. Each command comes once, or twice as after a lost answer."""

    def __init__(self, seed: int, *, faults: bool = True) -> None:
        self.rng = random.Random(seed)
        self.faults = faults
        self.value: bytes | None = None
        self.pieces: dict[bytes, bytes] = {}
        self.now_ms = 1000
        self.late: list[ChunkStored] = []
        self.old: list[NextJobs] = []
        self.additions: list[tuple[int, AddJobs]] = []
        self.slots = [Slot(self.rng.getrandbits(64), 0) for _ in range(3)]

    def happens(self, share: float) -> bool:
        return self.faults and self.rng.random() < share

    def new_id(self) -> bytes:
        return self.rng.randbytes(8)

    def do(self, command: QueueCommand) -> QueueAnswer:
        self.now_ms += self.rng.randrange(200)
        answer = self._once(command)
        if self.happens(0.2):
            again = self._once(command)
            if isinstance(command, NextJobs) and not command.ends:
                assert [taken.number for taken in again.taken][: len(answer.taken)] == [t.number for t in answer.taken]
            answer.taken = again.taken or answer.taken
        if isinstance(command, NextJobs):
            self.old = [*self.old[-30:], command]
            if self.happens(0.05):  # An earlier try of it was on its way until now.
                self._once(self.rng.choice(self.old))
        return answer

    def _once(self, command: QueueCommand) -> QueueAnswer:
        self.value, told = queue_transitions.apply_encoded(self.value, pack(command), self.now_ms)
        answer = answer_of(told)
        for piece in answer.gone:
            self.pieces.pop(piece, None)
        if answer.move and not self.happens(0.03):  # Otherwise the mover has died.
            pieces, new = packed(answer.move, self.new_id)
            self.pieces.update(pieces)
            stored = ChunkStored(answer.moves, [run.named() for run in answer.move], new)
            if self.happens(0.07):
                self.late.append(stored)
            else:
                self.do(stored)
        if self.late and self.happens(0.1):
            self.do(self.late.pop(self.rng.randrange(len(self.late))))
        return answer

    def add(self, *jobs: bytes, apart: bool = False) -> None:
        if not apart:
            self._add(AddJobs(self.new_id(), list(jobs)))
            return
        piece = self.new_id()
        self.pieces[piece] = encode_chunk(list(jobs))
        self._add(AddJobs(self.new_id(), runs=[Segment(len(jobs), PIECE, piece)]))

    def _add(self, command: AddJobs) -> None:
        """An older client sends no slot. An addition with one may arrive again after many others."""
        if not self.happens(0.2):
            slot = self.slots.pop(self.rng.randrange(len(self.slots)))
            command.slot = Slot(slot.id, slot.sequence + 1)
            self.slots.append(command.slot)
            self.additions.append((self.now_ms, command))
        self.do(command)
        if self.happens(0.1):
            recent = [each for ms, each in self.additions if self.now_ms - ms < 50_000]
            if recent:
                self._once(self.rng.choice(recent))

    def load(self) -> list[bytes]:
        """Loads the dump of another queue, which has a running job. Returns the dump's jobs."""
        other = PiecesAndHead(self.rng.getrandbits(32), faults=False)
        jobs = [other.new_id() for _ in range(40)]
        for start in range(0, len(jobs), 2):
            other.add(*jobs[start : start + 2], apart=True)
        other.take("there", 1)
        assert other.value is not None
        self.pieces |= other.pieces
        self.value = merged(self.value, other.value, self.new_id())
        return jobs

    def job(self, taken: InFlightJob) -> bytes:
        run = taken.run
        return run.members[0] if run.level == MEMBERS else members_of(self.pieces[run.id])[run.start]

    def take(self, worker: str, number: int, **others: list[JobClaim] | int) -> QueueAnswer:
        while (answer := self.do(NextJobs(worker, [number], **others))).open:  # type: ignore[arg-type]
            self.do(IndexRead(answer.open, decode_index(self.pieces[answer.open])))
            others = {"running_per_group": others.get("running_per_group", 0)}
        return answer


def do_all_jobs(seed: int) -> None:
    """Raises AssertionError if a job is lost, or done twice though its worker has lived."""
    store = PiecesAndHead(seed)
    rng = store.rng
    added: list[bytes] = []
    done: list[bytes] = []
    held: dict[str, dict[JobClaim, bytes]] = {}
    numbers = iter(range(1 << 40))
    batch = rng.choice([1, 5, 30])
    adding = rng.choice([0.4, 0.6, 0.9])
    largest = 0

    def step(worker: str) -> bool:
        mine = held.setdefault(worker, {})
        ends = [claim for claim in mine if rng.random() < 0.7]
        failed = [claim for claim in mine if claim not in ends and rng.random() < 0.1]
        number = next(numbers)
        answer = store.take(worker, number, ends=ends, failed=failed, waits=rng.random() < 0.5)
        done.extend(mine.pop(ended) for ended in ends)
        for back in failed:
            del mine[back]
        mine.update({taken.claim: store.job(taken) for taken in answer.taken})
        known = {claim.number for claim in mine}
        taken = [taken.number for taken in head_of(store.value).taken if taken.worker == worker]
        if unknown := [number for number in taken if number not in known]:
            store.do(NextJobs(worker, back=unknown))
        return bool(mine)

    steps = max(300, 2400 // batch)
    for _ in range(steps):
        if rng.random() < adding:
            jobs = [store.new_id() + b"x" * rng.choice([10, 300]) for _ in range(rng.randint(1, batch))]
            if added and rng.random() < 0.1:  # Its producer had no answer, and adds it again.
                jobs[rng.randrange(len(jobs))] = rng.choice(added[-10:])
            added += jobs
            store.add(*jobs, apart=len(jobs) > 20)
        else:
            step(f"w{rng.randrange(6)}")
        if rng.random() < 4 / steps:
            added += store.load()
        if rng.random() < 0.01 and held:
            dead = rng.choice(list(held))
            held.pop(dead)
            store.do(WorkersLeft([dead]))
        largest = max(largest, len(store.value or b""))
    held.clear()
    for _ in range(5 * len(added) + 100):
        left = head_of(store.value)
        if not left.ready and not left.taken:
            break
        if others := {taken.worker for taken in left.taken} - {"last"}:
            store.do(WorkersLeft(sorted(others)))
        step("last")
    head = head_of(store.value)
    assert sorted(done) == sorted(added)
    assert not head.runs
    assert not head.taken
    assert not head.again
    assert largest < 100_000
