"""With a checkpoint directory, replay certifies checkpoints, and keeps no snapshots in memory."""

from dataclasses import replace

import pytest

from lmres.gemini.protocol.certify import Certifier, CheckHistory, ReplayResult, StateDigest
from lmres.gemini.protocol.coordinator import Coordinator, GroupVerdict, VaultReport
from lmres.gemini.protocol.durable import WriteStatus
from lmres.gemini.protocol.inventory import SnapshotKey
from lmres.gemini.protocol.retention import Retention
from lmres.policy.schema import parse_policy

RANKS = range(3)


class Run:
    """Three vaults that capture and replay at each step, and write at once what the coordinator orders."""

    def __init__(self, *, parts: int, every: int | None, keep: int = 2) -> None:
        self.parts, self.every, self.keep = parts, every, keep
        self.files: set[SnapshotKey] = set()
        self.marked: set[SnapshotKey] = set()
        self.ordered: list[SnapshotKey] = []
        self.do_writes_fail = False
        self.step = self.origin = 0
        self.begin(None, CheckHistory())

    def begin(self, base: SnapshotKey | None, learned: CheckHistory, *, late: bool = False) -> None:
        self.origin += not late
        self.step = self.step if late else base.step if base else 0
        members = frozenset(map(str, RANKS))
        self.certifier = Certifier(
            members=members,
            origin=self.origin,
            base=None if late else base,
            is_replacement=late,
            anchors_in_files=True,
            history=learned,
        )
        self.coordinator = Coordinator(
            members=members,
            safe=base,
            durable_interval=self.every,
            retention=Retention(newest=self.keep),
            certifier=self.certifier,
        )
        if base is not None:
            self.report(base, {})

    def restart(self, *, forgets: bool = False, late: bool = False) -> None:
        """Go on from the safe key. ``forgets``: the coordinator knows only which ranks have agreed."""
        learned = self.certifier.export_history()
        self.begin(
            self.verdict.safe, CheckHistory(agreed_ranks=learned.agreed_ranks) if forgets else learned, late=late
        )

    @property
    def verdict(self) -> GroupVerdict:
        return self.coordinator.verdict()

    def train(self, until: int, *, wrong_from: int | None = None, wrong_part: int = 0) -> None:
        while self.step < until:
            self.step += 1
            part = self.step % self.parts
            right = ReplayResult(step=self.step, part=part, parts=self.parts, what=f"part {part}", digest="right")
            is_wrong = wrong_from is not None and self.step >= wrong_from and part == wrong_part
            replays = dict.fromkeys(RANKS, right) | ({2: replace(right, digest="wrong")} if is_wrong else {})
            for _ in range(3):  # an order needs the digests, and then the write is reported
                self.report(SnapshotKey(self.step, self.origin), replays)
            if self.certifier.group.findings:
                return

    def report(self, key: SnapshotKey, replays: dict[int, ReplayResult]) -> None:
        for rank in RANKS:
            writing = WriteStatus(shared={key: {rank: "x"}}, certified=max(self.marked & self.files, default=None))
            verdict = self.coordinator.add_reports(
                VaultReport(
                    node_id=str(rank),
                    complete=frozenset({key}),
                    settled_step=key.step,
                    durable=frozenset(self.files),
                    ranks=(rank,),
                    prints={key: {rank: StateDigest(layout="l", digest=str(key))}},
                    replays=((rank, replays[rank]),) if replays else (),
                    writing=writing,
                )
            )
        new = [each for each in verdict.persist if each not in self.ordered]
        self.ordered += new
        self.files = self.files.union(() if self.do_writes_fail else new) - set(verdict.delete)
        self.marked |= {verdict.anchor} if verdict.anchor else set()
        assert verdict.kept == () and self.files >= set(verdict.kept_files)
        assert len(self.files) <= self.keep + 3, "the newest, the anchor, its candidate, and the one just written"

    def trusted(self) -> SnapshotKey | None:
        (finding,) = self.certifier.group.findings
        return finding.trusted


@pytest.mark.slow
@pytest.mark.parametrize(("parts", "every", "keep"), [(1, 5, 1), (3, 10, 2), (7, 1, 1), (20, 3, 2)])
def test_a_fault_leads_back_to_files_that_it_has_not_reached(parts: int, every: int, keep: int) -> None:
    for begins in range(45, 65, 3):
        run = Run(parts=parts, every=every, keep=keep)
        run.train(100, wrong_from=begins)
        trusted = run.trusted()
        assert trusted in run.files and begins - 2 * (parts + every) <= trusted.step < begins


def test_the_anchor_stays_while_the_run_goes_on_after_a_finding() -> None:
    run = Run(parts=3, every=2)
    run.train(30, wrong_from=20)
    anchor = run.verdict.anchor
    run.certifier.group.findings.clear()
    run.train(60)
    assert run.verdict.anchor == anchor and anchor in run.files


def test_a_write_that_ends_after_a_finding_does_not_displace_the_trusted_step() -> None:
    run = Run(parts=2, every=10, keep=1)
    run.train(15)
    run.do_writes_fail = True
    run.train(30, wrong_from=26)
    run.files.add(SnapshotKey(20, 1))
    run.report(SnapshotKey(run.step, 1), {})
    assert run.trusted() == SnapshotKey(10, 1) in run.files


def test_a_young_run_writes_one_checkpoint_for_replay() -> None:
    run = Run(parts=3, every=None)
    run.train(20)
    assert run.ordered == [SnapshotKey(1, 1)] and run.verdict.anchor == SnapshotKey(1, 1) in run.verdict.verified
    run.restart(forgets=True)
    run.train(40, wrong_from=0)
    assert run.ordered == [SnapshotKey(1, 1)] and run.trusted() == SnapshotKey(1, 1)


def test_a_run_without_replays_writes_and_keeps_nothing_more() -> None:
    run = Run(parts=3, every=5)
    for step in range(1, 22):
        run.report(SnapshotKey(step, 1), {})
    assert [key.step for key in run.ordered] == [5, 10, 15, 20] and run.files == {
        SnapshotKey(15, 1),
        SnapshotKey(20, 1),
    }
    run.begin(SnapshotKey(20, 1), CheckHistory())
    for step in range(21, 32):
        run.report(SnapshotKey(step, 2), {})
    assert run.files == {SnapshotKey(25, 2), SnapshotKey(30, 2)}


def test_only_what_is_written_is_certified() -> None:
    run = Run(parts=2, every=5)
    run.do_writes_fail = True
    run.train(12)
    assert run.verdict.anchor is None and [key.step for key in run.ordered] == [1, 5, 10]
    run.do_writes_fail = False
    run.train(18)
    run.do_writes_fail = True
    run.train(50, wrong_from=40)
    assert run.trusted() == SnapshotKey(15, 1)


@pytest.mark.parametrize("late", [False, True], ids=["next job", "same generation"])
def test_a_new_coordinator_keeps_and_trusts_the_anchor(late: bool) -> None:
    run = Run(parts=20, every=2)
    run.train(45)
    anchor = run.verdict.anchor
    run.restart(forgets=True, late=late)
    run.train(70, wrong_from=0)
    assert run.step == 60 and run.trusted() == anchor and anchor in run.files


def test_a_replay_pass_continues_across_restarts() -> None:
    run = Run(parts=20, every=2)
    for until in range(8, 100, 8):
        run.train(until)
        run.restart()
    run.train(120, wrong_from=0)
    assert run.trusted() in run.files and 50 < run.trusted().step <= 80


def test_replays_of_steps_that_were_rolled_back_certify_no_later_checkpoint() -> None:
    run = Run(parts=10, every=1, keep=40)
    run.train(30)
    run.files = {key for key in run.files if key.step <= 10}
    run.begin(SnapshotKey(10, 1), run.certifier.export_history())
    run.train(15)
    assert run.verdict.anchor == SnapshotKey(10, 1)


@pytest.mark.parametrize(
    ("text", "kept"),
    [
        ("", "snapshots"),
        ("checkpoint.durable: {directory: /ck}", "checkpoints"),
        ("checkpoint.durable: {directory: /ck, interval_steps: 100}", "checkpoints"),
        ("checkpoint.durable: {directory: /ck, interval_s: null}", "snapshots"),
        ("checkpoint.durable: {directory: /ck}\ndetection.corruption.replay: false", "nothing"),
        ("checkpoint.durable: {directory: /ck}\nmode: quorum", "nothing"),
    ],
)
def test_only_periodic_checkpoints_take_the_place_of_the_buffers(text: str, kept: str) -> None:
    assert parse_policy(f"schema_version: 1\n{text}\n", source="test").replay_keeps == kept
