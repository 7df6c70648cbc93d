"""Prints the results of one workload."""

from __future__ import annotations

import re
from collections import Counter, defaultdict

from lab.crash_states.recording import Recording
from lab.crash_states.sampling import generalize
from lab.crash_states.states import Tier
from lab.crash_states.verdicts import Verdict

EXAMPLES = 5
PROBLEM_CHARACTERS = 230


def print_summary(workload: str, recording: Recording, verdicts: list[Verdict], cpu_s: float) -> None:
    tiers = Counter(state.tier for state in recording.states)
    failed = sum(1 for verdict in verdicts if verdict.problem)
    rate = len(verdicts) * 60 / max(cpu_s, 0.01)
    print(
        f"{workload}: {len(recording.replay.operations)} operations, "
        f"{tiers[Tier.JOURNALED]} {Tier.JOURNALED} and {tiers[Tier.POSIX]} {Tier.POSIX} states, "
        f"{len(verdicts)} checked, {failed} failed, {rate:.0f} per CPU minute"
    )


def print_failures(verdicts: list[Verdict]) -> None:
    """Groups the failures by their problem, and gives one example for each kind of damage."""
    groups: dict[tuple[Tier, str], list[int]] = defaultdict(list)
    for number, verdict in enumerate(verdicts):
        if verdict.problem:
            without_digests = re.sub(r"\d+ bytes \w+", "N", verdict.problem)
            problem = generalize(without_digests)[:PROBLEM_CHARACTERS]
            groups[verdict.state.tier, problem].append(number)
    for (tier, problem), numbers in sorted(groups.items(), reverse=True):
        print(f"  [{tier}] {len(numbers)} x {problem}")
        examples: dict[str, int] = {}
        for number in numbers:
            examples.setdefault(generalize(verdicts[number].state.damage), number)
        for number in list(examples.values())[:EXAMPLES]:
            state, step, _ = verdicts[number]
            print(f"      #{number} {step}, after `{state.moment}`: {state.damage}")
