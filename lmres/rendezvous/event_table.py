"""The reference table of agent events and their fields, shown by ``lmres explain`` and ``docs/reference/events.md``.

Self-explanatory fields have an empty description. A test checks the table against the calls that emit events.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from lmres.rendezvous.phases import PHASE_ENDS
from lmres.rendezvous.protocol.levels import LEVELS
from lmres.scout.failures import FAILURE_CLASSES


@dataclass(frozen=True, slots=True)
class EventDescription:
    """When an event is written, and what its fields mean."""

    when: str
    fields: Mapping[str, str]


def _format_choices(*names: str) -> str:
    return ", ".join(f"`{name}`" for name in names)


COMMON_FIELDS = {
    "time": "Unix time in seconds",
    "event": "the event name",
    "run_id": "the id of the run",
    "node_id": "the node whose agent wrote the event",
    "generation": "the generation that the event belongs to; 0 before the first plan",
    "replica": "quorum mode only: the replica that the fault or plan concerns, otherwise this agent's replica, if any",
    "clock_offset_s": "only if it is 0.1 or more in either direction: the seconds by which this host's clock is ahead"
    " of the first agent's. Subtract it from `time` to order the events of several hosts",
    "run_token": "quorum mode only: a token that distinguishes jobs with the same run id",
}
_AGENT_FIELDS = {"address": "", "reason": ""}
_REASON_FIELDS = {"reason": ""}
_PROTECTION_FIELDS = {
    "adapter": "the reporting component, such as `pytorch`, a framework, `vault`, `agent`, `scout` or `health`",
    "parts": "the affected features, such as `checkpoint`, `hang`, `straggler`, `corruption` or a health check",
    "reason": "",
    "rank": "if applicable",
    "step": "if applicable",
}
_FAULT_FIELDS = {
    "failure_class": _format_choices(*FAILURE_CLASSES),
    "suspects": "a list of objects with `node_id` and `rank`; empty if the fault is not localized",
    "verdict": "`attributed`, or `inconclusive` if the failure is known but the rank at fault is not",
    "evidence": "a list of objects, each with its `reporter`. Most have `weight` (`primary` for a cause, `secondary`"
    " for a consequence, or `ambiguous`), `host`, `pid`, `exit_status`, `step`, `output` and `exception` (`type`,"
    " `message`, `last_lines`). For a hang or a desync, they can instead give the progress and stack of each worker",
    "detail": "a one-line, human-readable summary",
    "trouble": "only for `bad_numbers`: `nonfinite`, `spike`, or `shift` (a jump in the loss that looks like a change"
    " in the data)",
    "reaction": "only for `bad_numbers`, and together with `would_have`: `recover` if a recovery follows,"
    " `report` if training continues",
    "would_have": "only if training continues under `detection.action: report`: what `lmres` would have done otherwise",
}
_PLAN_FIELDS = {
    "plan_id": "the id of the plan",
    "from_generation": "the generation that the plan ends",
    "to_generation": "the generation that the plan starts",
    "action": "`start`, `restart`, `replace`, `shrink` or `stop`",
    "failure_class": "the class of the fault that caused the plan; `none` if nothing failed",
    "verdict": "the verdict on the fault that caused the plan",
    "reason": "a one-line, human-readable summary",
    "active": "the node in each slot; in quorum mode this covers all replicas and omits empty slots",
    "standby": "the ids of the standby nodes",
    "quarantined": "the ids of the quarantined nodes",
    "recovery_step": "the step that the ranks restore, or that a `stop` saves; 0 if none. In quorum mode, it can be"
    " the step of the replicas that keep training",
    "recovery_origin": "distinguishes snapshots of the same step from different generations",
    "recovery_source": "for each slot, the planned `source` (see `checkpoint_restored`), or `none`",
    "trust": "`verified` if the restored state passed a check for silent data corruption, otherwise `unverified`;"
    " `none` if nothing is restored",
    "steps_made": "the number of steps that the run had completed; 0 if unknown",
    "rehearsal": "whether the plan is a rehearsal",
    "rollback": "whether the operator requested a rollback; `action` is then `restart`",
    "code_version": "the number of the code version that the workers run",
    "update": "whether the plan starts the trial of that version",
    "changed": "for an update, the files that differ from the previous version",
    "rejected_version": "the code version that the plan rolls back, if any",
    "skipped": "the first and last step of each range whose optimizer updates are skipped",
    "trouble_step": "after `bad_numbers`, the step at which the numerical fault began",
    "charged": "the nodes that use up one of their `--max-restarts`",
    "newcomers": "the nodes that are added to the worker group; `action` is then `restart`",
    "dismissed": "the nodes whose agents must exit, each with the reason",
    "exit_code": "the agents' exit code, if `action` is `stop`",
    "replicas": "quorum mode: the replicas that the plan starts or stops. Each entry has `replica`, its `slots`, its"
    " number of `starts`, and `from_generation`, its previous plan. If there is only one entry, the event also has"
    " these fields itself",
}
_RECOVERY_FIELDS = {
    "cause": "a one-line, human-readable summary",
    "level": f"{_format_choices(*LEVELS)}; empty if unknown, as in a run without a policy",
    "exact": "whether the resume is exact so far; a later `resume_degraded` corrects this",
    "reason": "why the resume was not exact",
    "steps_lost": "the number of steps that are repeated; `null` if unknown",
    "step_s": "the usual seconds of a step, for the cost of repeating them; `null` if this node has not measured it",
    "verified": "what was compared with the run before the restart, and matched: `weights` (fingerprints),"
    " `batches` (hashes) or `none`",
    **{name: f"seconds until {end}" for name, end in PHASE_ENDS.items()},
    "start_parts": "a breakdown of the seconds from worker start to the first step; `null` if no worker reported one",
    "healed_from": "quorum mode: the replica that provided the training state",
}

AGENT_EVENTS = {
    "site_checked": EventDescription(
        "before it joined, this agent compared its host with another host of the run",
        {
            "partner": "the node id of the other host",
            "address": "the address that this host advertises",
            "reachable": "the addresses of this host to which the other host could connect",
            "is_directory_shared": "whether both have the same checkpoint directory; null if there is none, or unknown",
            "clock_offset_s": "how far this host's clock is ahead of that of the run's first host; 0 below one second",
            "duration_s": "",
        },
    ),
    "agent_joined": EventDescription("the agent registered in the store", _AGENT_FIELDS),
    "agent_parked": EventDescription(
        "the agent is now waiting without a slot: as a standby, drained or quarantined", _AGENT_FIELDS
    ),
    "agent_left": EventDescription("the agent is exiting", _AGENT_FIELDS),
    "agent_refused": EventDescription(
        "another agent could not join", {"refused": "its node id", "host": "", "reason": ""}
    ),
    "silence_ended": EventDescription(
        "the store hears this active node again, after its longest silence so far",
        {"duration_s": "for how long its heartbeat was overdue"},
    ),
    "training_without_store": EventDescription(
        "the store is lost, but the group is complete and keeps training; no recovery is possible for now", {}
    ),
    "store_rejoined": EventDescription("a new store has answered at the endpoint, and the run continues in it", {}),
    "generation_started": EventDescription(
        "this node's workers started; under a wrapper script, once the training processes are identified",
        dict.fromkeys(("slot", "world_size", "ranks", "pids", "resume_step"), ""),
    ),
    "worker_attached": EventDescription(
        "a process started by a wrapper script imported torch, and lmres attached to it",
        dict.fromkeys(("rank", "pid", "wrapper_pid", "command"), ""),
    ),
    "warm_workers_ready": EventDescription(
        "this node has warm workers for its next start", {"workers": "the number of warm workers"}
    ),
    "compiled_received": EventDescription("a standby received compiler caches", {"from_node": "", "bytes": ""}),
    "quorum_changed": EventDescription(
        "quorum mode: replicas joined, left or are reconnecting",
        {"quorum_id": "the membership epoch", "members": "the replica numbers", "reason": ""},
    ),
    "collective_estimated": EventDescription(
        "quorum mode: a reduction or gather of the program lacked a replica; repetitions are omitted",
        {
            "source": "the source line, with its callers and the library code that it called",
            "result": "what was estimated, such as `sum`, `maximum` or `gather`",
            "step": "the number of completed steps",
            "live": "the number of replicas that contributed",
            "replicas": "the number of replicas in a complete quorum",
            "follows_evaluation": "whether the program had evaluated a model since its last step",
            "rank": "",
        },
    ),
    "output_dropped": EventDescription(
        "the agent dropped lines because nothing was reading its output",
        {"stream": "", "lines": "the number of dropped lines"},
    ),
    "run_finished": EventDescription(
        "the run ended",
        {
            "outcome": "`succeeded` for exit code 0, otherwise `failed`, even if the run was stopped",
            "reason": "",
            "stopped": "whether `lmres stop` or a signal ended the run, although nothing failed",
            "steps_by_replicas": 'quorum mode: the steps by their number of replicas, such as `{"3": 90, "2": 10}`',
            "untrained_share": "quorum mode: the fraction of the batches that missing replicas did not train on",
        },
    ),
}
RECOVERY_EVENTS = {
    "fault_detected": EventDescription(
        "the agent learned of a fault on any node. With more than 32 agents, most report only the cause of each plan",
        _FAULT_FIELDS,
    ),
    "last_output": EventDescription(
        "rank 0 failed or was stopped; only if its output is redirected to files",
        {"rank": "", "lines": "the last lines of output"},
    ),
    "plan_committed": EventDescription(
        "the agent read a new plan. An agent that joins late also reports recent plans, but not their faults",
        _PLAN_FIELDS,
    ),
    "checkpoint_restored": EventDescription(
        "a worker restored its training state",
        {
            "rank": "",
            "step": "",
            "source": "`local`: this node's memory; `peer`: a copy on another node; `replica`: another rank's"
            " identical state on another node; `durable`: a checkpoint",
            "bytes": "",
            "duration_ms": "",
        },
    ),
    "training_resumed": EventDescription(
        "a worker completed its first optimizer step of this generation", {"rank": "", "step": ""}
    ),
    "recovery_completed": EventDescription(
        "this node's workers completed their first step after a recovery, or the agent stopped waiting for one",
        _RECOVERY_FIELDS,
    ),
    "resume_degraded": EventDescription(
        "the resume level is below `exact`, after a recovery or when a new job resumes from a checkpoint",
        {"from": "the previous level if that was better, otherwise `exact`"}
        | dict.fromkeys(("to", "step", "reason", "steps_lost"), ""),
    ),
    "pause_ended": EventDescription(
        "a worker makes progress again, after a pause of a second or more that is the longest of its kind on this node",
        {
            "rank": "",
            "step": "",
            "duration_s": "",
            "standstill": "`deadlock` or `blocked` if [nothing moved](../detection.md#early-restarts), otherwise empty",
            "place": "the line of the program at which nothing moved",
        },
    ),
    "growth_declined": EventDescription(
        "an attempt to add nodes to a shrunken worker group was declined; training continues", _REASON_FIELDS
    ),
    "rehearsal_declined": EventDescription("a rehearsal was declined; no worker was restarted", _REASON_FIELDS),
    "rollback_declined": EventDescription("`lmres rollback` was declined; no worker was restarted", _REASON_FIELDS),
    "update_declined": EventDescription("`lmres update` was declined; no worker was restarted", _REASON_FIELDS),
    "update_accepted": EventDescription(
        "the trial of a new code version ended, and the run keeps that version",
        {
            "version": "",
            "step": "the last step of the previous version",
            "changed": "the changed files",
            "applied": "the changed settings that took effect; empty with new arguments, to keep their secrets",
            "overridden": "the changed settings that a checkpoint or the restored state replaced; also empty with new"
            " arguments",
            "not_restored": "the parts of the state that were left out or reset; also empty with new arguments",
            "problem": "empty unless the version is kept without having passed its trial",
        },
    ),
    "update_rolled_back": EventDescription(
        "a new code version did not complete its trial, and the run returned to the previous version",
        {"version": "the rejected version", "step": "the last step of the previous version", "reason": ""},
    ),
    "waiting_for_update": EventDescription(
        "the run would have ended because the program fails, and waits for `lmres update` instead",
        {"reason": "", "timeout_s": "`recovery.wait_for_update_s`"},
    ),
}
_SNAPSHOT_KEY_FIELDS = {"step": "", "origin": "like a plan's `recovery_origin`"}
STATE_EVENTS = {
    "checkpoint_captured": EventDescription(
        "a worker captured a snapshot; if snapshots are frequent, only some are reported",
        {"rank": "", "step": "", "bytes": "", "blocking_ms": ""},
    ),
    "checkpoint_verified": EventDescription(
        "a step passed the cross-rank check for silent data corruption",
        _SNAPSHOT_KEY_FIELDS | {"checks": "`state`, `replay`, or both"},
    ),
    "checkpoint_saved": EventDescription(
        "the vault tried to save a snapshot because its node is being preempted or the run is ending",
        _SNAPSHOT_KEY_FIELDS | {"problem": "empty on success"},
    ),
    "own_checkpoint_torn": EventDescription(
        "an incomplete checkpoint written by the program was moved away, so the program does not load it",
        {"moved_to": "empty if it was deleted because its disk is full"},
    ),
    "checkpoint_set_aside": EventDescription(
        "the vault tried to write a snapshot to files that would otherwise be lost, such as one that the run abandoned",
        _SNAPSHOT_KEY_FIELDS | dict.fromkeys(("ranks", "directory", "folder", "problem"), ""),
    ),
    "protection_armed": EventDescription("snapshots or a detector became active, or active again", _PROTECTION_FIELDS),
    "protection_off": EventDescription(
        "snapshots or a detector are unavailable, or stopped working", _PROTECTION_FIELDS
    ),
    "health_warning": EventDescription(
        "a health check found a problem that does not make the host unhealthy", {"check": "", "detail": ""}
    ),
    "host_checked": EventDescription(
        "this host ran pairwise communication checks with other hosts",
        {
            "verdict": "`passed`, `failed`, `inconclusive`",
            "reason": "",
            "pairs": "each with `partner`, `backend`, `bytes_per_s`, `error`",
        },
    ),
}
EVENTS = AGENT_EVENTS | RECOVERY_EVENTS | STATE_EVENTS
