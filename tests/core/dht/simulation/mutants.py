"""Mutants (injected bugs) that the simulation must catch within a few seeds. The patches are in mutants_core.py.

`make sim-mutants` runs them over the seeds of `make sim`, and prints which seed and check caught each.
"""

from __future__ import annotations

import argparse
import os
import sys
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from functools import partial
from typing import Any

import mutants_core as bugs
import mutants_watches as watches

from agi.core.dht.testing.scenario import Profile, Turn
from lab.report import Report
from lab.seed import run_seed
from lab.workers import in_processes
from lab.workloads.formation import run_formation

SEEDS_MAX = 200
"""Each mutant must be caught within this many seeds of `make sim`."""
RARE_PROFILES = (Profile.CONSENSUS, Profile.EXPIRY, Profile.WATCHES, Profile.CACHES)


@dataclass(frozen=True)
class Mutant:
    """An injected bug.

    Attributes:
        rule: the rule that it breaks.
        plant: applies the patch.
        profile: the profile that targets this kind of bug; None for a bootstrap bug.
        turn: the only churn variant that targets it. Ordinary seeds include each variant too rarely.
        seed: the first seed that the quick test tries. It catches the bug unless the schedule has since changed.
        check: the check that must find it. Set when another check finds a side effect.
        watched: whether the bug is in watches, and so needs watching clients.
        node_versions: whether the bug affects only writes whose versions a coordinator assigns.
    """

    name: str
    rule: str
    plant: Callable[[], AbstractContextManager[Any]]
    profile: Profile | None
    turn: Turn | None = None
    seed: int = 1
    check: str = ""
    watched: bool = False
    node_versions: bool = False

    def run(self, seed: int, *, aimed: bool) -> Report:
        """Runs a seed of the kind that targets this bug. With `aimed`, the seed uses the bug's profile.

        Churn variants, watchers, `node_versions` and the RARE_PROFILES are always forced, because few seeds use them.
        """
        if self.profile is None:
            return run_formation(seed)
        aimed = aimed or self.watched or self.turn is not None or self.profile in RARE_PROFILES
        profile = self.profile if aimed else None
        return run_seed(seed, profile=profile, turn=self.turn, watched=self.watched, node_versions=self.node_versions)


MUTANTS = (
    Mutant("w-is-one", "a write is acknowledged by W replicas", bugs.w_is_one, Profile.NETWORK, seed=490),
    Mutant("ack-before-persist", "D1: persist before send", bugs.acknowledge_before_persist, Profile.POWER, seed=385),
    Mutant("read-before-sync", "D2: a read of an unsynced record waits", bugs.read_before_sync, Profile.POWER, seed=3),
    Mutant(
        "no-read-repair",
        "read repair completes before the read returns",
        bugs.no_read_repair,
        Profile.CHAOS,
        seed=137,
    ),
    Mutant("headers-unread", "a quorum agrees on a large value", bugs.headers_unread, Profile.NETWORK, seed=94),
    Mutant(
        "superseded-counts",
        "V2: superseded is not an acknowledgement",
        bugs.superseded_counts,
        Profile.CLOCKS,
        seed=385,
    ),
    Mutant(
        "repeated-as-another",
        "a retried put keeps its version",
        bugs.repeated_as_another,
        Profile.NETWORK,
        seed=2,
    ),
    Mutant(
        "version-reused",
        "V1: the boot counter is part of a version",
        bugs.version_reused,
        Profile.CLOCKS,
        seed=6,
        node_versions=True,
    ),
    Mutant(
        "no-deduplication",
        "a write that arrives twice takes effect once",
        bugs.no_deduplication,
        Profile.NETWORK,
        seed=3,
        node_versions=True,
    ),
    Mutant(
        "unknown-as-failed",
        "D3: Unavailable only if nothing was stored",
        bugs.unknown_as_failed,
        Profile.CHAOS,
        seed=483,
    ),
    Mutant("vote-before-persist", "D1: a vote is durable before it is sent", bugs.vote_before_persist, None, seed=15),
    Mutant(
        "epoch-by-one-voter",
        "T1: a majority of voters decides an epoch",
        bugs.epoch_by_one_voter,
        Profile.CHAOS,
        seed=349,
    ),
    Mutant(
        "vote-not-persisted", "D1: a voter's promise is durable first", bugs.vote_not_persisted, Profile.CHAOS, seed=349
    ),
    Mutant(
        "epoch-not-persisted",
        "T2: an epoch is durable before it takes effect",
        bugs.epoch_not_persisted,
        Profile.CHAOS,
        seed=349,
    ),
    Mutant(
        "found-value-ignored",
        "an accepted value is proposed again",
        bugs.found_value_ignored,
        Profile.CHAOS,
        seed=386,
        check="one epoch",
    ),
    Mutant(
        "dead-is-revived",
        "an old claim does not revive the dead",
        bugs.dead_incarnation_revived,
        Profile.NETWORK,
        seed=19,
    ),
    Mutant("never-refuted", "an accused node refutes", bugs.suspicion_never_refuted, Profile.NETWORK, seed=5),
    Mutant(
        "hint-overwrites",
        "a hint never replaces a newer record",
        bugs.hint_overwrites_newer_record,
        Profile.NETWORK,
        seed=73,
    ),
    Mutant(
        "hint-of-failure", "D3: a failed write leaves no hint", bugs.hint_of_a_failed_write, Profile.NETWORK, seed=19
    ),
    Mutant(
        "ttl-dropped", "a record is repaired whole, with its TTL", bugs.ttl_dropped_in_repair, Profile.CHAOS, seed=6
    ),
    Mutant("own-clock-counts", "one wrong clock expires no value", bugs.own_clock_counts, Profile.EXPIRY, seed=113),
    Mutant(
        "differences-unseen",
        "anti-entropy repair converges without reads",
        bugs.differences_unseen,
        Profile.NETWORK,
        seed=349,
    ),
    Mutant(
        "name-for-a-node",
        "T11: a DNS name for all nodes needs the node count",
        bugs.name_taken_for_a_node,
        None,
        seed=3,
    ),
    Mutant("formed-by-majority", "T11: all of the listed nodes decide epoch 1", bugs.formed_by_majority, None, seed=46),
    Mutant(
        "epoch-unchecked",
        "T3: messages of another epoch are refused",
        bugs.epoch_unchecked,
        Profile.CHURN,
        Turn.STRAY,
        seed=550,
    ),
    Mutant(
        "one-write-quorum",
        "T5: both replica sets take a write",
        bugs.one_write_quorum,
        Profile.CHURN,
        Turn.MOVE,
        seed=567,
    ),
    Mutant(
        "reads-of-old-set",
        "T5: both replica sets are read",
        bugs.reads_of_the_old_set_only,
        Profile.CHURN,
        Turn.LAG,
        seed=19,
    ),
    Mutant(
        "copied-from-one",
        "T6: a token range is merged from a majority",
        bugs.copied_from_one,
        Profile.CHURN,
        Turn.MOVE,
        seed=107,
    ),
    Mutant(
        "newcomers-only",
        "T6: remaining members receive data too",
        bugs.only_newcomers_are_filled,
        Profile.CHURN,
        Turn.SHRINK,
        seed=35,
    ),
    Mutant(
        "primary-ranges-only",
        "T6: every token range of a member is streamed",
        bugs.primary_ranges_only,
        Profile.CHURN,
        Turn.MOVE,
        seed=263,
    ),
    Mutant(
        "final-too-early",
        "T7: the final epoch waits for the data",
        bugs.no_member_is_filled,
        Profile.CHURN,
        Turn.MOVE,
        seed=1,
    ),
    Mutant("sums-unfolded", "T7: a hash includes every write", bugs.sums_unfolded, Profile.CHURN, Turn.MOVE, seed=23),
    Mutant("sums-unbuilt", "T7: only built trees give hashes", bugs.sums_of_unbuilt_trees, Profile.CHURN, Turn.MOVE),
    Mutant("cleanup-unnoted", "G4: every tombstone is found", bugs.cleanup_unnoted, Profile.CALM, check="reclaimed"),
    Mutant(
        "reclaimed-by-time",
        "G1: a tombstone is collected only by agreement",
        bugs.reclaimed_by_time_alone,
        Profile.NETWORK,
        seed=389,
    ),
    Mutant(
        "closed-unlevelled",
        "G1: a node closes only after catching up with its peers",
        bugs.closed_without_a_look,
        Profile.NETWORK,
        seed=349,
    ),
    Mutant(
        "unclosed-round", "G1: a round closes before it reclaims", bugs.round_without_close, Profile.NETWORK, seed=349
    ),
    Mutant(
        "freed-at-once",
        "R8: all replicas retire a register before any deletes it",
        bugs.register_freed_at_once,
        Profile.CONSENSUS,
    ),
    Mutant(
        "snapshot-before-epoch",
        "T6: a source adopts a change before it lists records",
        bugs.snapshot_before_epoch,
        Profile.CHURN,
        Turn.LAG,
        seed=119,
    ),
    Mutant(
        "leftover-kept",
        "T10: a node that gains a token range drops its old data",
        bugs.leftover_kept,
        Profile.CHURN,
        Turn.MOVE,
        seed=136,
        check="leftover",
    ),
    Mutant(
        "unequal-after-change",
        "replicas converge after a membership change",
        bugs.differences_unseen,
        Profile.CHURN,
        Turn.MOVE,
        seed=106,
    ),
    Mutant(
        "given-up-kept",
        "a node deletes the token ranges that it gave up",
        bugs.nothing_dropped,
        Profile.CHURN,
        Turn.MOVE,
        seed=103,
    ),
    Mutant(
        "wiped-disk",
        "I1: the same id with another disk is another member",
        bugs.wiped_disk_accepted,
        Profile.CHURN,
        Turn.LOSE,
        seed=262,
    ),
    Mutant("round-of-one", "R2: a quorum promises and accepts", bugs.round_with_one_vote, Profile.CONSENSUS, seed=474),
    Mutant(
        "hasty-acceptance",
        "D1: an acceptance is durable first",
        bugs.acceptance_before_sync,
        Profile.CONSENSUS,
        seed=190,
    ),
    Mutant("promise-lost", "D1: a promise is durable first", bugs.promises_not_persisted, Profile.CONSENSUS, seed=190),
    Mutant(
        "ballot-reused", "R3: the boot counter is part of a ballot", bugs.ballots_reused, Profile.CONSENSUS, seed=104
    ),
    Mutant(
        "ballot-shared",
        "R3: each round of a key has its own ballot",
        bugs.ballot_shared_by_rounds,
        Profile.CONSENSUS,
        seed=3,
    ),
    Mutant(
        "plain-past-register",
        "R1: plain puts take the path of the register",
        bugs.plain_put_past_a_register,
        Profile.CONSENSUS,
        seed=561,
    ),
    Mutant(
        "registered-late",
        "R1: a promise turns a key into a register",
        bugs.registered_at_acceptance,
        Profile.CONSENSUS,
        seed=474,
    ),
    Mutant(
        "register-left-behind",
        "R2: a membership change moves registers",
        bugs.registers_left_behind,
        Profile.CHURN,
        Turn.SHRINK,
        seed=18,
    ),
    Mutant(
        "register-by-version", "R2: registers compare by ballot", bugs.registers_by_version, Profile.CONSENSUS, seed=1
    ),
    Mutant(
        "hasty-conflict",
        "R5: a conflict is judged on a chosen value",
        bugs.conflict_on_a_value_not_chosen,
        Profile.CONSENSUS,
        seed=187,
    ),
    Mutant(
        "absence-remembered",
        "R11: a deleted key can be created again",
        bugs.absence_is_remembered,
        Profile.CONSENSUS,
        seed=1,
        check="begun again",
    ),
    Mutant(
        "nameless-retry",
        "R4: a retried operation is deduplicated",
        bugs.retry_without_a_name,
        Profile.CONSENSUS,
        seed=190,
    ),
    Mutant(
        "round-across-epochs",
        "R6: an epoch change ends every round",
        bugs.round_across_epochs,
        Profile.CONSENSUS,
        seed=190,
    ),
    Mutant("fence-unchecked", "L3: a lower token is refused", bugs.fence_unchecked, Profile.CONSENSUS, seed=474),
    Mutant(
        "lease-by-wall-clock",
        "L2: leases use elapsed time, not wall clocks",
        bugs.lease_by_the_wall_clock,
        Profile.CONSENSUS,
        seed=478,
    ),
    Mutant(
        "age-of-another",
        "L2: a lock's age is that of its version",
        bugs.age_of_another,
        Profile.CONSENSUS,
        seed=191,
    ),
    Mutant(
        "stale-release",
        "L2: a release is conditional on its version",
        bugs.released_by_a_stale_holder,
        Profile.CONSENSUS,
        seed=5,
    ),
    Mutant(
        "abandoned-by-wall-clock",
        "L6: a node counts the lease of a lock that looks abandoned",
        bugs.abandoned_by_the_wall_clock,
        Profile.CONSENSUS,
        seed=6,
        check="exclusion",
    ),
    Mutant(
        "newcomers-unheard",
        "W12: a watch subscribes to new members",
        watches.newcomers_unheard,
        Profile.CHURN,
        Turn.RENEW,
        seed=4,
        check="watch late",
        watched=True,
    ),
    *(
        Mutant(name, rule, plant, profile, seed=seed, check=check, watched=True)
        for name, rule, plant, profile, seed, check in (
            (
                "repairs-unheard",
                "W1: every merge is reported",
                watches.repairs_unheard,
                Profile.WATCHES,
                20,
                "watch missed",
            ),
            (
                "one-replica-heard",
                "W2: a watch subscribes to N - W + 1 replicas",
                watches.one_replica_heard,
                Profile.POWER,
                30,
                "watch",
            ),
            (
                "one-report-told",
                "W3: a state is delivered once a majority reports it",
                watches.one_report_is_told,
                Profile.NETWORK,
                19,
                "watch order",
            ),
            (
                "old-read-counts",
                "W4: a read never undoes a later event",
                watches.old_read_counts,
                Profile.WATCHES,
                2,
                "",
            ),
            (
                "later-reports-lost",
                "W4: a read does not resolve a later report",
                watches.later_reports_lost,
                Profile.WATCHES,
                35,
                "watch missed",
            ),
            (
                "told-before-sync",
                "W6: a change is durable before it is reported",
                watches.told_before_sync,
                Profile.POWER,
                17,
                "watch",
            ),
            (
                "full-set-dropped",
                "W7: a full backlog is replaced by a listing",
                watches.full_set_dropped,
                Profile.NETWORK,
                1,
                "watch",
            ),
            (
                "reclaimed-unnoticed",
                "W8: a key missing from a listing is read",
                watches.reclaimed_unnoticed,
                Profile.WATCHES,
                33,
                "watch",
            ),
            (
                "gap-ignored",
                "W9: a node that lost a watch lists its keys again",
                watches.gap_ignored,
                Profile.WATCHES,
                15,
                "",
            ),
            (
                "spared-unasked",
                "W9: a node skips its listing only after others have listed",
                watches.spared_unasked,
                Profile.WATCHES,
                1,
                "watch missed",
            ),
            (
                "listed-once",
                "W9: a lost listing request is retried",
                watches.listed_once,
                Profile.WATCHES,
                98,
                "watch missed",
            ),
            ("expiry-unnoticed", "W11: a watch polls for expiry", watches.expiry_unnoticed, Profile.CALM, 2, "watch"),
            ("own-write-unseen", "C1: a client sees its own writes", watches.own_writes_unseen, Profile.NETWORK, 3, ""),
            ("report-ignored", "C2: one report invalidates a value", watches.reports_ignored, Profile.NETWORK, 2, ""),
            (
                "shown-at-any-age",
                "C4: witnesses must have responded recently",
                watches.shown_at_any_age,
                Profile.NETWORK,
                1,
                "",
            ),
        )
    ),
    Mutant(
        "rests-on-any",
        "C4: witnesses are the replicas that answered",
        watches.rests_on_any_majority,
        Profile.CACHES,
        seed=2,
    ),
    Mutant(
        "cache-fill-races",
        "C3: a value is cached only if nothing newer was reported",
        watches.fill_races,
        Profile.CACHES,
        seed=37,
    ),
    Mutant("rests-on-forgetful", "C5: witnesses know the client", watches.rests_on_forgetful, Profile.CACHES, seed=16),
    Mutant("rests-on-old-epoch", "C5: witnesses are at one epoch", watches.rests_on_old_epoch, Profile.CACHES, seed=21),
)


def hunt(mutant: Mutant, seeds: range, *, aimed: bool = False) -> Report | None:
    """Returns the report of the first seed that catches the bug, or None. With `aimed`, all seeds use the bug's
    profile.

    A crash does not count, because a check must find the bug. Nor does a stuck membership change, if the bug is about
    its effect on records. Raises AssertionError if the patch no longer fits the code.
    """
    others = {"program", "convergence"} if mutant.turn is not None else {"program"}
    for seed in seeds:
        with mutant.plant():
            report = mutant.run(seed, aimed=aimed)
        failures = [finding.text for finding in report.findings if finding.check == "program"]
        misfits = [
            text for text in failures if "AttributeError" in text or ("TypeError" in text and "argument" in text)
        ]
        assert not misfits, f"{mutant.name} does not fit: {misfits[0]}"
        checks = [finding.check for finding in report.findings]
        if mutant.check in checks if mutant.check else checks and checks[0] not in others:
            return report
    return None


def _row(index: int, seeds: int) -> tuple[bool, str]:
    """Whether this bug was caught within this many seeds, and its line of the table."""
    mutant = MUTANTS[index]
    began = time.perf_counter()
    report = hunt(mutant, range(1, seeds + 1))
    seed, check = ("-", "MISSED") if report is None else (str(report.seed), mutant.check or report.findings[0].check)
    kind = "formation" if mutant.profile is None else mutant.turn or ""
    kind = "consensus" if mutant.profile is Profile.CONSENSUS else kind
    took = time.perf_counter() - began
    return report is not None, f"{mutant.name:20} {seed:>5} {check:12} {took:6.1f}  {kind:10} {mutant.rule}"


def main(argv: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="make sim-mutants", description=__doc__)
    parser.add_argument("--seeds", type=int, default=SEEDS_MAX, help="how many to try on each")
    given = parser.parse_args(argv)
    caught = True
    print(f"{'mutant':20} {'seed':>5} {'check':12} {'s':>6}  {'of':10} rule")
    for found, row in in_processes(partial(_row, seeds=given.seeds), range(len(MUTANTS)), os.cpu_count() or 1):
        caught = caught and found
        print(row, flush=True)
    return 0 if caught else 1


if __name__ == "__main__":
    sys.exit(main())
