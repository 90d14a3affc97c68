"""The tag and the key of each record in the store. Agents of earlier versions use them, so they never change."""

import json

import pytest

from lmres.rendezvous.protocol.codec import decode, encode, tag_of
from lmres.rendezvous.protocol.records import (
    KEY_PATTERNS,
    Lease,
    PeerLoss,
    PreemptionNotice,
    RegistrationFence,
    RunKeys,
)
from lmres.scout.hangs.report import HangReport

KEYS = {
    "AwaitingUpdate": "ctl/awaiting-update",
    "CodeStaged": "rep/staged/{generation}/{node_id}",
    "TrialReport": "rep/trial/{generation}/{node_id}",
    "Update": "reg/update",
    "UpdateAccepted": "reg/updated/{generation}",
    "UpdateDeclined": "reg/no-update/{generation}/{number}",
    "Banned": "reg/banned/{step}/{origin}",
    "Begun": "reg/begun",
    "Call": "ctl/call/{node_id}",
    "Declined": "reg/declined/{number}",
    "Delivery": "ctl/delivery",
    "Done": "rep/done/{generation}/{node_id}",
    "Door": "reg/door",
    "Epoch": "reg/epoch",
    "Equipment": "rep/equipment/{node_id}",
    "Evidence": "rep/evidence/{generation}/{reporter}/{number}",
    "Finished": "ctl/finished",
    "FirstObservers": "ctl/observers",
    "Formed": "ctl/formed/{generation}",
    "LocalDirectory": "ctl/local-directory",
    "Gone": "reg/gone/{node_id}",
    "GroupBanned": "reg/group-banned/{group}/{step}/{origin}",
    "GroupFormed": "ctl/group/{generation}/{group}",
    "Growth": "reg/growth/{generation}/{number}",
    "GrowthDeclined": "reg/no-growth/{generation}/{number}",
    "Hold": "reg/hold/{node_id}",
    "Holdings": "rep/holdings/{node_id}",
    "HostHealth": "reg/health/{node_id}",
    "LastOutput": "reg/output/{generation}/{node_id}",
    "LeaveRequest": "reg/asked/{generation}/{group}",
    "Leaving": "reg/leaving/{node_id}",
    "Member": "reg/member/{node_id}",
    "PairCheck": "rep/pair-check/{node_id}/{by}",
    "Parted": "reg/parted/{node_id}/{by}",
    "OwnCheckpoint": "reg/own-checkpoint/{use}",
    "Paused": "rep/paused/{generation}/{node_id}",
    "Plan": "ctl/plan/{generation}",
    "ProgramImports": "reg/imports/{node_id}",
    "QuorumHistory": "reg/quorum-history",
    "Ready": "rep/ready/{generation}/{node_id}",
    "Recovered": "rep/recovered/{generation}/{node_id}",
    "Refused": "reg/refused/{node_id}",
    "Rehearsal": "reg/rehearsal",
    "Removed": "ctl/removed",
    "Restoration": "ctl/restoration",
    "Rollback": "reg/rollback",
    "RollbackDeclined": "reg/no-rollback/{number}",
    "Roster": "ctl/roster",
    "RunConfig": "reg/config",
    "SaveOrder": "ctl/save-order",
    "SaveRequest": "reg/checkpoint-request",
    "SaveSummary": "ctl/save-summary",
    "Saved": "reg/saved/{generation}/{node_id}",
    "Signalled": "rep/signalled/{generation}/{node_id}",
    "Sighting": "rep/sighting/{generation}/{node_id}",
    "Stepped": "rep/stepped/{generation}/{node_id}",
    "StopRequest": "reg/stop",
    "Unprotected": "reg/unprotected/{generation}/{node_id}",
    "Unsought": "reg/unsought/{generation}/{node_id}",
    "SilenceTimeouts": "ctl/silence-timeouts",
    "VaultAddress": "reg/vault/{node_id}",
}


def test_each_record_keeps_its_tag_and_its_key():
    found = [(tag_of(kind), "/".join([at.path, *(f"{{{p}}}" for p in at.parts)])) for kind, at in KEY_PATTERNS.items()]
    assert sorted(found) == sorted(KEYS.items())


def test_leases_keep_their_tag_and_their_key():
    keys = RunKeys(run="r")
    assert (tag_of(Lease), keys.lease("a")) == ("Lease", "/lmres/r/lease/a")


@pytest.mark.parametrize(
    ("kind", "tag", "fields"),
    [
        (RegistrationFence, "Door", {}),
        (PreemptionNotice, "Leaving", {"reason": "SIGTERM", "within_ms": 5}),
        (PeerLoss, "Parted", {"by": "b", "by_incarnation": "j", "number": 1, "refused": False, "back": False}),
        (
            HangReport,
            "Sighting",
            {"generation": 1, "number": 1, "alarm": True, "timeout_ms": 5, "auto": False},
        ),
    ],
)
def test_a_class_with_a_tag_reads_and_writes_that_tag(kind, tag, fields):
    stored = {"record": tag, "node_id": "a", "incarnation": "i", **fields}
    assert json.loads(encode(decode(kind, json.dumps(stored)))) == stored
