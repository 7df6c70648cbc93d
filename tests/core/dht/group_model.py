"""The groups of a head record against a model, under the faults of queue_model.py."""

from __future__ import annotations

from collections import Counter, defaultdict

from queue_model import PiecesAndHead

from agi.core.dht.jobs.backup import merged
from agi.core.dht.protocol.formats.chunked_list import PIECE, Segment, encode_chunk
from agi.core.dht.protocol.registers import queue_groups
from agi.core.dht.protocol.registers.queues import AddJobs, NewJobs, NextJobs, WorkersLeft, head_of


class GroupedHead(PiecesAndHead):
    """A job is its group's name, a colon and random bytes."""

    def add_to(self, *groups, count=1):
        """Adds jobs for each of the groups in one command, and returns them."""
        parts = []
        added = []
        for group in dict.fromkeys(groups):
            jobs = [f"{group}:".encode() + self.new_id() for _ in range(count)]
            added += jobs
            if self.rng.random() < 0.5:
                parts.append(NewJobs(group, jobs, []))
            else:
                piece = self.new_id()
                self.pieces[piece] = encode_chunk(jobs)
                parts.append(NewJobs(group, [], [Segment(count, PIECE, piece)]))
        self._add(AddJobs(self.new_id(), grouped=parts))
        return added

    def load_groups(self, groups):
        other = GroupedHead(self.rng.getrandbits(32), faults=False)
        jobs = other.add_to(*groups)
        other.take("there", 1)
        self.pieces |= other.pieces
        self.value = merged(self.value, other.value, self.new_id())
        return jobs


def group_of(job):
    return job.partition(b":")[0].decode()


def share_all_jobs(seed, count=None):
    """Raises AssertionError if a job is lost or out of turn, a limit is exceeded, or a count is wrong."""
    store = GroupedHead(seed)
    rng = store.rng
    groups = ["", *(f"g{number}" for number in range(count or rng.choice([2, 10, 150])))]
    is_exact = len(groups) <= queue_groups.GROUPS_MAX
    cap = rng.choice([0, 1, 3])
    fresh = defaultdict(list)
    unfinished = set()
    held = {}
    numbers = iter(range(1 << 40))

    def note(jobs, *, is_in_order=True):
        unfinished.update(jobs)
        for job in jobs if is_in_order else ():
            fresh[group_of(job)].append(job)

    def take(worker):
        number = next(numbers)
        running = Counter(group_of(job) for _, _, job in held.values())
        waiting = Counter(map(group_of, unfinished)) - running
        allowed = [group for group in waiting if not (cap and group and running[group] >= cap)]
        store.old = []  # A late duplicate would take a job that the model does not know of.
        answer = store.take(worker, number, running_per_group=cap)
        if not answer.taken:
            assert not (allowed if is_exact else waiting and not held), "a slot idles"
            return
        job = store.job(answer.taken[0])
        group = group_of(job)
        held[number] = worker, answer.taken[0].claim, job
        assert group in allowed, "the limit is exceeded"
        assert not is_exact or running[group] == min(running[each] for each in allowed), "another group has fewer"
        if job in fresh[group]:
            assert fresh[group].pop(0) == job, "it overtakes a job of its group"

    def end(number, *, is_done):
        worker, claim, job = held.pop(number)
        store.old = []
        outcome = {"ends": [claim]} if is_done else rng.choice([{"failed": [claim]}, {"back": [number]}])
        store.do(NextJobs(worker, **outcome))
        if is_done:
            unfinished.remove(job)

    for _ in range(250):
        draw = rng.random()
        if draw < 0.25:
            note(store.add_to(*rng.choices(groups, k=rng.choice([1, 1, 8])), count=rng.randint(1, 3)))
        elif draw < 0.26:
            note(store.load_groups(rng.choices(groups, k=min(len(groups), 90))), is_in_order=False)
        elif draw < 0.28:
            store.do(WorkersLeft(["w0"]))
            held = {number: each for number, each in held.items() if each[0] != "w0"}
        elif draw < 0.7:
            take(f"w{rng.randrange(4)}")
        elif held:
            end(rng.choice(list(held)), is_done=rng.random() < 0.8)
        head = head_of(store.value)
        assert head.ready + len(head.taken) == len(unfinished)
        assert len(head.groups) <= 1 + queue_groups.GROUPS_MAX + queue_groups.SHARED_LISTS
        for group in groups if is_exact else ():
            if group in head.groups:
                assert head.groups[group].running == sum(group_of(job) == group for _, _, job in held.values())
    while unfinished:
        take("last")
        end(next(iter(held)), is_done=True)
    head = head_of(store.value)
    assert not head.in_use
    assert not head.groups[""].running
