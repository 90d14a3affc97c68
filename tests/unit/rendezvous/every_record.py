"""One record of each kind."""

from __future__ import annotations

from typing import Any

from lmres.gemini.protocol.inventory import SnapshotInventory, StatePart
from lmres.rendezvous.protocol import records
from lmres.rendezvous.protocol.plan import ActiveNode, Cause, ExceptionInfo, FailureStreak, Plan, Quarantined, Strike
from lmres.scout.health.pairs import PairCheck, PairResult
from tests.support.samples import config_of, copy_of, member_of
from tests.unit.scout.sightings_kit import group, report_of, worker

CAUSE = Cause(
    failure_class="user_exception",
    node_id="b",
    incarnation="b.1",
    host="host-b",
    detail="ValueError: zu groß \U0001f600 \udc80",
    rank=1,
    exit_status=1,
    exception=ExceptionInfo(type_name="ValueError", message="zu groß", last_lines=("a", "b")),
    step=41,
)
PLAN = Plan(
    plan_id="g2-x",
    generation=2,
    from_generation=1,
    action="replace",
    failure_class="user_exception",
    active=(ActiveNode(slot=0, node_id="a", incarnation="a.1"), ActiveNode(slot=1, node_id="c", incarnation="c.1")),
    standby=("d",),
    quarantined=(Quarantined(node_id="b", generation=2, reason="struck"),),
    reason="because",
    recovery_source={"0": "none", "1": "none"},
    cause=CAUSE,
    charged=("b",),
    dismissed={"b": "no restarts"},
    strikes=(Strike(node_id="b", at_run_ms=5),),
    streak=FailureStreak(signature="s", count=2),
    run_ms=99,
)
RECORDS: tuple[Any, ...] = (
    records.Signalled(generation=1, node_id="a", incarnation="a.1", number=1, name="SIGTERM"),
    records.SignalDelivery(revision=7),
    records.SaveRequest(number=1, reason="before maintenance"),
    records.SaveOrder(number=1, generation=2, step=7),
    records.FirstDeciders(node_ids=("a", "b")),
    records.Restoration(id="r", token="t", step=7, node_ids=("a", "b"), replaces_workers=True, is_settled=True),
    records.LocalDirectory(problem="a does not see the files of b"),
    records.Roster(revision=9, others=(("s", "s.1"),), rows=(records.RosterRow(3, "10.0.0.1", 1, "", ("", 2, None)),)),
    PairCheck(node_id="s", by="a", token="t", ring=("s", "a"), results={"s": PairResult(seconds=0.5)}),
    records.UserCheckpointUse(use="saved"),
    PLAN,
    records.TrainingStarted(has_begun=True),
    records.QuorumHistory(epoch=4, replicas=3, changes=((90, 2),), totals=((3, 90),)),
    records.Epoch(
        number=4, members=(records.EpochMember(slot=1, life="l", pulses=("10.0.0.1 29402",)),), finished=(0,)
    ),
    records.GroupBanned(group=1, step=8, origin=2, reason="damaged"),
    records.GroupFormed(generation=3, group=0, master_address="10.0.0.1", master_port=29500),
    records.LeaveRequest(generation=3, group=1),
    records.Stepped(generation=3, node_id="a", incarnation="i", step=12),
    records.VaultAddress(node_id="a", incarnation="i", address="10.0.0.1", port=29401),
    records.SilenceTimeouts(host=records.SilenceTimeout(ms=7000, reason="floor"), longest_silence_ms=600),
    records.RemovedKeys(number=2, generation=7, paths=("ctl/plan/3", "ctl/ready/3/")),
    records.DeciderRequest(
        node_id="a", incarnation="i", generation=3, pause=True, target=12, pause_at=12, going=("b",)
    ),
    config_of(2, 3),
    member_of("a", address="::1"),
    records.RegistrationFence(node_id="a", incarnation="a.1"),
    records.Lease(incarnation="a.1", counter=3, step=None),
    records.Gone(node_id="a", incarnation="a.1", how="lost", reason="quiet", by="b"),
    records.NodeOverride(node_id="a", kind="drain", generation=3, reason="m"),
    records.StopRequest(reason="enough"),
    records.Rehearsal(number=1, generation=2, reason="asked"),
    records.Update(number=1, generation=2, reason="asked", version=2, arguments=("--lr", "0.1")),
    records.CodeStaged(generation=2, node_id="a", incarnation="i", number=1, changed=("train.py",)),
    records.UpdateDeclined(generation=2, number=1, reason="a syntax error"),
    records.TrialReport(generation=3, node_id="a", incarnation="i", has_passed=True),
    records.UpdateAccepted(generation=3, applied=("lr was 0.2, is 0.1",)),
    records.AwaitingUpdate(generation=3, reason="the same failure", step=7),
    records.RehearsalDeclined(number=1, reason="not protected"),
    records.Rollback(number=1, generation=2, step=40, reason="a spike"),
    records.RollbackDeclined(number=1, reason="not kept"),
    records.PreemptionNotice(node_id="a", incarnation="a.1", reason="SIGTERM", within_ms=30_000),
    records.SaveResult(generation=2, node_id="a", incarnation="a.1", step=5, origin=2, problem="no space"),
    records.SaveSummary(problems=("a: no space",), unfinished="b", has_written=True),
    records.Growth(generation=2, number=1, nodes=(ActiveNode(slot=2, node_id="c", incarnation="c.1"),)),
    records.GrowthDeclined(generation=2, number=1, reason="not protected"),
    records.Refused(node_id="e", host="host-e", reason="another policy"),
    records.LastOutput(generation=2, node_id="a", incarnation="a.1", lines=("step 7", "loss 0.5")),
    records.Evidence(
        generation=2, reporter="b", incarnation="b.1", weight="primary", cause=CAUSE, boot_id="x", at_ms=7, fit=False
    ),
    records.Ready(generation=2, node_id="a", incarnation="a.1", address="::1", master_port=1, restarts_left=None),
    records.Formed(generation=2, master_address="::1", master_port=1),
    records.ProgramImports(node_id="a", incarnation="a.1", names="eJwrLkksSgEABkICEQ==", packages=("torch",)),
    records.HostFingerprint(node_id="a", incarnation="a.1", parts={"torch": "2.13.0"}),
    records.Done(generation=2, node_id="a", incarnation="a.1"),
    records.Unprotected(generation=2, node_id="a", reason="r"),
    records.ResumeWarning(generation=2, node_id="a", warning="w"),
    records.Recovered(generation=2, node_id="a", cause="c", phases={"detect_s": 0.25, "stop_s": None}),
    records.Finished(outcome="succeeded", exit_code=0, reason="r", generation=2),
    records.Banned(step=5, origin=2, reason="not finite"),
    records.PeerLoss(node_id="b", incarnation="i", by="a", by_incarnation="j", number=2, back=True),
    records.HostHealth(node_id="a", incarnation="a.1", fit=False, reason="no link"),
    records.Paused(generation=2, node_id="a", incarnation="a.1", reach=8, step=7),
    report_of(worker(0, group(4, 3, ranks=(0, 1)), stack=("train.py:7 main",))),
    SnapshotInventory(
        node_id="a",
        incarnation="a.1",
        generation=2,
        address="::1",
        port=4000,
        copies=(copy_of(0, has=("shared",), own=StatePart(digest="2" * 32, length=0), trust="unverified"),),
        ever=True,
    ),
)
