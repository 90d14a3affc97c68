"""The events that agents write, with their fields. ``lmres explain`` and ``docs/reference/events.md`` show this table.

A field whose name says it all has an empty text. A test compares the table with the calls that emit events.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from lmres.rendezvous.phases import PHASE_ENDS
from lmres.rendezvous.protocol.levels import LEVELS
from lmres.scout.failures import CLASSES


@dataclass(frozen=True, slots=True)
class EventDescription:
    """When an event is written, and what its fields mean."""

    when: str
    fields: Mapping[str, str]


def _one_of(*names: str) -> str:
    return ", ".join(f"`{name}`" for name in names)


COMMON_FIELDS = {
    "time": "Unix time in seconds",
    "event": "its name",
    "run_id": "the run",
    "node_id": "the agent that writes the event",
    "generation": "the number of the plan to which it belongs; 0 before the first one",
    "replica": "only in quorum mode: the replica that a fault or a plan is about, else this agent's, if it has one",
    "run_token": "only in quorum mode: a text that differs between jobs with the same id",
}
_AGENT = {"address": "", "reason": ""}
_REASON = {"reason": ""}
_PROTECTION = {
    "adapter": "what reports: `python`, `pytorch`, a framework or `manager` in a worker; `vault`, `agent`, `scout`,"
    " `corruption`, `health` or `all`",
    "parts": "what is meant, such as `checkpoint`, `hang`, `straggler`, `corruption` or a health check",
    "reason": "",
    "rank": "where it applies",
    "step": "where it applies",
}
_FAULT = {
    "failure_class": _one_of(*CLASSES),
    "suspects": "a list of objects with `node_id` and `rank`; empty if the fault is not localized",
    "verdict": "`attributed`, or `inconclusive` if the failure is known but the rank at fault is not",
    "evidence": "a list of objects, each with its `reporter`. Most have `weight`, `host`, `pid`, `exit_status`, `step`,"
    " `output` and `exception` (`type`, `message`, `last_lines`). After a hang or a desync there is one for each"
    " worker, with its progress and stack",
    "detail": "one line for people",
    "trouble": "only for `bad_numbers`: `nonfinite`, `spike` or `shift`",
    "reaction": "only for `bad_numbers`: `recover` if a plan follows, `report` if training goes on",
}
_PLAN = {
    "plan_id": "the name of the plan",
    "from_generation": "the generation that it ends",
    "to_generation": "the generation that it starts",
    "action": "`start`, `restart`, `replace`, `shrink` or `stop`",
    "failure_class": "that of its fault; `none` if nothing has failed",
    "verdict": "that of its fault",
    "reason": "one line for people",
    "active": "the node of each slot; in quorum mode those of all replicas, without empty slots",
    "standby": "a list of nodes",
    "quarantined": "a list of nodes",
    "recovery_step": "the step that all ranks restore, 0 if none; in quorum mode that of the replicas that train on",
    "recovery_origin": "tells apart states of the same step from different generations",
    "recovery_source": "for each slot, where its state comes from",
    "trust": "`verified` or `unverified`: whether the replicas agree on that state; `none` without a state",
    "steps_made": "the steps that the run had completed; 0 if not known",
    "rehearsal": "whether the plan is a rehearsal",
    "rollback": "whether the operator has asked for a rollback; `action` is then `restart`",
    "skipped": "the first and the last step of each stretch whose updates are left out",
    "trouble_step": "after `bad_numbers`, the step at which they began",
    "charged": "the nodes that spend one of their `--max-restarts`",
    "newcomers": "the nodes by which the group grows; `action` is then `restart`",
    "dismissed": "the nodes whose agents must end, each with the reason",
    "exit_code": "that of the agents, with `stop`",
    "replicas": "quorum mode: the replicas that the plan starts or stops. Each has `replica`, its `slots`, its count of"
    " `starts`, and as `from_generation` its last plan. If there is only one, these are fields of the event too",
}
_RECOVERY = {
    "cause": "one line for people",
    "level": f"{_one_of(*LEVELS)}; empty if no step can be seen: at once without a policy, else after 120 s",
    "exact": "whether the resume was exact",
    "reason": "why it was not",
    "steps_lost": "the steps that are made again",
    "verified": "what was compared with the run before the failure, in steps that were made again: `weights`"
    " (fingerprints), `batches` (hashes) or `none`",
    **{name: f"seconds until {end}" for name, end in PHASE_ENDS.items()},
    "start_parts": "the seconds from the workers' start to their first step, by part; `null` if no worker has reported",
    "healed_from": "quorum mode: the replica that gave the state",
}

OF_AGENTS = {
    "agent_joined": EventDescription("the agent has registered in the store", _AGENT),
    "agent_parked": EventDescription(
        "the agent now waits without a slot: as a standby, drained or quarantined", _AGENT
    ),
    "agent_left": EventDescription("the agent ends", _AGENT),
    "agent_refused": EventDescription(
        "another agent could not join", {"refused": "its node id", "host": "", "reason": ""}
    ),
    "generation_started": EventDescription(
        "the workers of this node have started; below a wrapper, when the processes that train are known",
        dict.fromkeys(("slot", "world_size", "ranks", "pids", "resume_step"), ""),
    ),
    "worker_attached": EventDescription(
        "a process below a wrapper has imported torch and is attached",
        dict.fromkeys(("rank", "pid", "wrapper_pid", "command"), ""),
    ),
    "warm_workers_ready": EventDescription("the next start on this node will be warm", {"workers": "their number"}),
    "compiled_received": EventDescription("a standby has got compiled code", {"from_node": "", "bytes": ""}),
    "quorum_changed": EventDescription(
        "quorum mode: replicas have joined or left, or connect again",
        {"quorum_id": "the epoch", "members": "their numbers", "reason": ""},
    ),
    "output_dropped": EventDescription(
        "the agent has dropped lines, because its output was not read", {"stream": "", "lines": "their number"}
    ),
    "run_finished": EventDescription(
        "the run is over",
        {"outcome": "`succeeded`, `failed`", "reason": "", "stopped": "only `lmres stop` or a signal has ended it"},
    ),
}
OF_RECOVERIES = {
    "fault_detected": EventDescription(
        "the agent learns of a fault, on any node. Of more than 32 agents, only the first eight report all faults, and"
        " the others the cause of each plan",
        _FAULT,
    ),
    "last_output": EventDescription(
        "rank 0 has ended or is stopped, and its output is in files", {"rank": "", "lines": "its last ones"}
    ),
    "plan_committed": EventDescription(
        "the agent reads a new plan. One that joins late reports all plans, but not their faults", _PLAN
    ),
    "checkpoint_restored": EventDescription(
        "a worker has restored its state",
        {"rank": "", "step": "", "source": "`local`, `replica`, `peer`, `durable`", "bytes": "", "duration_ms": ""},
    ),
    "training_resumed": EventDescription(
        "a worker has completed its first optimizer step of this generation", {"rank": "", "step": ""}
    ),
    "recovery_completed": EventDescription(
        "all workers of this node have made a step after a recovery. An attempt that fails has none, nor has one that"
        " only runs the code after the loop",
        _RECOVERY,
    ),
    "resume_degraded": EventDescription(
        "the level is below `exact`, also in a new job that resumes from files",
        {"from": "`exact`, or the last recovery's level if this one is lower still"}
        | dict.fromkeys(("to", "step", "reason", "steps_lost"), ""),
    ),
    "growth_declined": EventDescription("a group that has shrunk could not grow this time; training goes on", _REASON),
    "rehearsal_declined": EventDescription("a rehearsal has restarted nothing", _REASON),
    "rollback_declined": EventDescription("`lmres rollback` has restarted nothing", _REASON),
}
_KEPT = {"step": "", "origin": ""}
OF_STATE = {
    "checkpoint_captured": EventDescription(
        "a worker has captured its state; frequent captures are not all reported",
        {"rank": "", "step": "", "bytes": "", "blocking_ms": "", "trust": "always `unverified`"},
    ),
    "checkpoint_verified": EventDescription(
        "the ranks agree at a step", _KEPT | {"checks": "`state`, `replay`, or both"}
    ),
    "checkpoint_saved": EventDescription(
        "the vault has saved a state because its node is told to end, or because the run ends",
        _KEPT | {"problem": "empty if all went well"},
    ),
    "own_checkpoint_torn": EventDescription(
        "an incomplete checkpoint of the program was moved out of its way", {"moved_to": ""}
    ),
    "checkpoint_set_aside": EventDescription(
        "a state is now in files: it is given up, the store is lost, or a run without a durable directory has ended",
        _KEPT | dict.fromkeys(("ranks", "directory", "folder", "problem"), ""),
    ),
    "protection_armed": EventDescription("a protection begins, or is back", _PROTECTION),
    "protection_off": EventDescription("a protection is missing, or has ended", _PROTECTION),
    "health_warning": EventDescription(
        "a health check has found something that does not make the host unhealthy", {"check": "", "detail": ""}
    ),
    "host_checked": EventDescription(
        "this host was checked in pairs",
        {
            "verdict": "`passed`, `failed`, `inconclusive`",
            "reason": "",
            "pairs": "each with `partner`, `backend`, `bytes_per_s`, `error`",
        },
    ),
}
EVENTS = OF_AGENTS | OF_RECOVERIES | OF_STATE
