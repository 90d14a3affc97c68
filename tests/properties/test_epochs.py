"""Replicas die in the middle of collectives and of reconfigurations, and new ones join. All always have the same
results."""

import random
from dataclasses import dataclass, field

import pytest

from lmres.quorum.epoch import HeldState, MemberProgress, add_member, plan_reconciliation, remove_member
from lmres.rendezvous.protocol.records import Epoch, EpochMember

SEEDS = 300
UNITS = 40
SLOTS = 4
Result = frozenset[tuple[str, int]]
"""Who has contributed, and to which unit."""


@dataclass
class Process:
    """One replica. ``results``: those of all finished units."""

    life: str
    holds: HeldState = HeldState.NOTHING
    results: list[Result] = field(default_factory=list)


class World:
    """``hands_over``: False plants the bug that who got an error simply reduces again."""

    def __init__(self, seed: int, *, hands_over: bool = True) -> None:
        self.rng = random.Random(seed)
        self.hands_over = hands_over
        self.processes: dict[str, Process] = {}
        self.epoch: Epoch | None = None
        self.lives = 0
        for slot in range(SLOTS):
            self.join(slot).holds = HeldState.IDENTICAL

    def join(self, slot: int) -> Process:
        self.lives += 1
        process = Process(f"life {self.lives}")
        self.epoch = add_member(self.epoch, EpochMember(slot=slot, life=process.life, pulses=("",)))
        self.processes = {life: p for life, p in self.processes.items() if self.epoch.index(life) is not None}
        self.processes[process.life] = process
        return process

    def members(self) -> list[Process]:
        assert self.epoch is not None
        return [self.processes[member.life] for member in self.epoch.members]

    def kill_some(self) -> None:
        """Kill members, but not all that have the training state."""
        assert self.epoch is not None
        members = self.members()
        survivor = self.rng.choice([p for p in members if p.holds is max(p.holds for p in members)])
        for process in self.rng.sample(members, self.rng.randrange(len(members))):
            if process is not survivor:
                del self.processes[process.life]
                self.epoch = remove_member(self.epoch, process.life, has_finished=False) or self.epoch

    def meet(self) -> list[Process]:
        """Let the members of the newest epoch meet until no death interrupts them. Return those that take part."""
        while True:
            members = self.members()
            agreed = plan_reconciliation(
                [
                    MemberProgress(
                        held_state=p.holds,
                        can_donate=self.is_boundary(),
                        step=len(p.results),
                        finished_units=(len(p.results),),
                    )
                    for p in members
                ]
            )
            for order in agreed.result_transfers if self.hands_over else ():
                for receiver in order.receivers:
                    if self.rng.random() < 0.2:
                        break
                    members[receiver].results.append(members[order.sender].results[-1])
            if self.rng.random() < 0.2:
                self.kill_some()
                continue
            for receiver in agreed.receivers:
                assert agreed.donor is not None
                members[receiver].results = list(members[agreed.donor].results)
            present = [members[i] for i in agreed.participants]
            if len({len(p.results) for p in present}) > 1 and self.hands_over:
                continue  # a transfer was interrupted, so the members reconcile again
            for process in present:
                process.holds = HeldState.TRAINED
            return present

    def is_boundary(self) -> bool:
        """Joining replicas heal only at a step boundary, when all members have finished the same collective units."""
        return len({len(p.results) for p in self.members() if p.holds is not HeldState.NOTHING}) == 1

    def train(self) -> None:
        present = self.meet()
        while min(len(p.results) for p in present) < UNITS:
            result = frozenset((p.life, len(p.results)) for p in present)
            if self.rng.random() < 0.8:
                for process in present:
                    process.results.append(result)
                if self.rng.random() < 0.8:
                    continue
                empty = [slot for slot in range(SLOTS) if self.epoch is not None and slot not in self.epoch.slots]
                if empty:
                    self.join(self.rng.choice(empty))
            else:  # some see the result before a member dies, others an error
                for process in present:
                    if self.rng.random() < 0.5:
                        process.results.append(result)
                self.kill_some()
            present = self.meet()
            self.check(present)

    def check(self, present: list[Process]) -> None:
        assert len({tuple(p.results) for p in present}) == 1, "the replicas have different results"
        for unit, result in enumerate(present[0].results):
            assert {number for _, number in result} == {unit}, f"unit {unit} mixes several units"


@pytest.mark.parametrize("first", range(0, SEEDS, 100))
def test_all_replicas_always_have_the_same_results(first: int) -> None:
    for seed in range(first, first + 100):
        World(seed).train()


def test_the_model_finds_a_retry_without_sending_missing_results() -> None:
    def fails(seed: int) -> bool:
        try:
            World(seed, hands_over=False).train()
        except (AssertionError, ValueError):
            return True
        return False

    assert sum(map(fails, range(20))) > 10
