"""The constants that users must be able to look up. ``tests/reference.py`` shows them in the manual's fixed limits.

A constant is given as ``module:NAME`` below ``lmres``, or as ``module:NAME[key]`` for an item of a dict. Its name
determines the unit.
"""

import pkgutil

LIMITS = {
    "Starting a job": {
        "prefix.choice:DEFAULT_RESTARTS": "restarts that `lmres run` allows each host without `--max-restarts`",
        "prefix.roll_call:ROLL_CALL_TIMEOUT_S": "time for all hosts to start `lmres run` and compare their commands",
        "rendezvous.protocol.planner.resume:CHECKPOINT_SCAN_TIMEOUT_MS": (
            "how long a new job waits for its checkpoint directory, unless you set a longer `read_timeout`"
        ),
        "rendezvous.workers.warm_start:MIN_AVAILABLE_BYTES": "free host memory that warm starts need",
        "store.tcp.server:MAX_CONNECTIONS": "connections to the default store, if its limit on open files allows them",
    },
    "Recoveries": {
        "link.attempts:MAX_FAILURES": "most failed resumes in a row until a snapshot is given up",
        "rendezvous.protocol.planner.fallback:EXTERNAL_LIMIT_FACTOR": (
            "factor on `recovery.no_progress_limit` for failures from outside, such as a killed worker"
        ),
        "rendezvous.protocol.planner.fallback:LOW_PROGRESS_LIMIT_FACTOR": (
            "factor on `recovery.no_progress_limit` for restarts that each gain only a step or two"
        ),
        "rendezvous.protocol.planner.network:MAX_BACKOFF_MS": "longest delay of a restart after repeated failures",
        "rendezvous.workers.slow_exit:MAX_EXIT_S": "longest wait for killed workers to release their memory",
        "adapters.verification.step_hashes:HASHED_STEPS": "most repeated steps that a resume compares",
        "adapters.verification.comparison:LOSS_TOLERANCE": "allowed difference in the loss of such a step on a GPU",
        "adapters.verification.data_files:USUAL_FILES": "data files of a list that a new host compares at least",
        "adapters.verification.data_files:MAX_S": "longest time that a worker spends on reading them",
        "outputs.journal:MAX_ENTRIES": "entries in the journal of a rank's outputs",
        "outputs.journal:MAX_SERIES_ENTRIES": "numbered files of a folder after which the further ones share an entry",
        "outputs.guard:MAX_COPY_BYTES": "largest output that is copied while a command names it",
        "outputs.appends:MAX_FILES": "newest outputs of a rank whose lengths a snapshot stores",
    },
    "Variables in a snapshot": {
        "adapters.variables.walk:MAX_NODES": "objects, not counting numbers, short strings and packed items",
        "adapters.capture.packed_format:MIN_ITEMS": "length from which a list, deque or dict of plain data is packed",
        "adapters.capture.packed_format:MAX_ROW_BYTES": "largest array or tensor in such a container",
    },
    "Detection": {
        "scout.hangs.timeout:AUTO_MIN_MS": "short hang timeout, before it adapts to the program",
        "scout.hangs.timeout:LONG_TIMEOUT_MIN_MS": "long hang timeout, before it adapts to the program",
        "scout.hangs.timeout:SETUP_TIMEOUT_MS": "setup timeout",
        "scout.hangs.timeout:GROUP_TIMEOUT_MAX_MS": "longest timeout of a process group that the long timeout adopts",
        "scout.hangs.timeout:AWAITED_MAX_MS": "longest wait of the last attempt for a worker that shows signs of work",
        "adapters.detectors.watch.sampling:COUNTED_STEPS": "steps after a start in which each collective is recorded",
        "adapters.detectors.replay.parts:MAX_SEPARATE_PARTS": (
            "modules of a model above which identical ones share a replay"
        ),
        "rendezvous.protocol.planner.corruption:MAX_REPEATED_MS": (
            "most training that a run without any checkpoint repeats from step 0 after silent corruption"
        ),
        "scout.health.rules:TREND_READINGS": (
            "bad readings in a row that low memory or network errors need to make a host unhealthy"
        ),
        "scout.health.probes.run:MIN_TIMEOUT_S": "least time that `detection.health.command` gets",
        "adapters.detectors.numbers.damage:GRACE_STEPS": "grace period for non-finite values, in steps",
        "adapters.detectors.numbers.damage:GRACE_S": "the same in time, for slow steps",
        "rendezvous.protocol.planner.numerical_faults:MAX_SKIPPED_UPDATES": "updates that may be skipped for a spike",
    },
    "Ending a job": {
        "rendezvous.protocol.planner.preemption:EXTENDED_GRACE_MS": "time for saving and exiting after SIGUSR1",
        "rendezvous.protocol.planner.preemption:PAUSE_SHARE": (
            "share of the time after a signal in which the ranks must reach a common step"
        ),
        "rendezvous.protocol.planner.preemption:WRITE_SHARE": "share of that time by which the files must be complete",
        "rendezvous.protocol.pausing:MAX_PAUSE_TIMEOUT_MS": (
            "longest wait of a drain for a common step, besides the time for its snapshot"
        ),
        "rendezvous.protocol.pausing:MAX_SHUTDOWN_PAUSE_MS": "longest wait of `lmres stop` for an evaluation",
        "adapters.runtime.signals:MAX_DEFER_S": "longest time for which a worker defers a signal",
        "rendezvous.workers.error_handlers:FINAL_TIMEOUT_S": (
            "how long the program may handle the error about a dead rank if the run ends"
        ),
    },
    "Code versions": {
        "link.code:MAX_FILE_BYTES": "size of a pinned file",
        "link.code:MAX_FILES[source]": "pinned source files",
        "link.code:MAX_BYTES[source]": "their total size",
        "link.code:MAX_FILES[config]": "pinned configuration files",
        "link.code:MAX_BYTES[config]": "their total size",
        "rendezvous.protocol.planner.updates:TRIAL_STEPS": "new steps for which an update is on trial",
        "rendezvous.protocol.planner.updates:MAX_ARGUMENTS": "new arguments of `lmres update`",
        "rendezvous.protocol.planner.updates:MAX_ARGUMENT_CHARS": "characters in those arguments",
    },
    "Checkpoints without an agent": {
        "enabled.files:MAX_WRITE_FRACTION": "share of the time that `lmres.enable` aims to spend writing",
        "enabled.files:MEMORY_FRACTION": "share of the free host memory for its copy of the state",
        "enabled.termination:MAX_DEFER_S": "how long it defers SIGTERM to reach the end of a step",
    },
    "Other limits": {
        "quorum.epoch:MAX_GROUPS": (
            "process groups across replicas in quorum mode, including destroyed ones and one for each DDP module"
        ),
        "gemini.files.before_spike:NEWEST_KEPT": "latest loss spikes whose checkpoints are kept, besides the first",
        "policy.yaml_nodes:MAX_CHARS": "characters in a YAML policy",
        "adapters.bootstrap.crash:MAX_ERROR_CHARS": "characters of an exception's message that are examined",
        "system.credentials:MIN_WORD_CHARS": "length below which a credential's value is not searched for in text",
        "rendezvous.agent.event_log:MAX_BYTES": "size at which the file of events is rotated",
        "observer.jobs:MAX_INCIDENTS": "incidents of a job that are kept beside its checkpoints",
        "observer.archive:MAX_JOBS": "jobs of a run whose incidents the commands read",
        "drill.runner:USER_PROGRAM_GRACE_S": "how long your program may train after a drill's last fault",
        "cli.doctor.pairs:RENDEZVOUS_TIMEOUT_S": "time within which all hosts must start `lmres doctor --hosts`",
    },
}
"""For each heading of the page, its constants and what they limit."""

SECONDS = {"h": 3600, "min": 60, "s": 1}
BYTES = {"MiB": 2**20, "bytes": 1}


def formatted_value(constant: str) -> str:
    """Return the value of a constant of ``LIMITS``, with its unit."""
    path, _, key = constant.removesuffix("]").partition("[")
    value = pkgutil.resolve_name(f"lmres.{path}")
    if key:
        value = value[key]
    if path.endswith("_MS"):
        return _in_whole_units(value / 1000, SECONDS)
    if path.endswith("_S"):
        return _in_whole_units(value, SECONDS)
    if path.endswith("_BYTES"):
        return _in_whole_units(value, BYTES)
    if path.endswith(("_SHARE", "_FRACTION", "_TOLERANCE")):
        return f"{100 * value:g} %"
    return f"{value:,}"


def _in_whole_units(value: float, units: dict[str, int]) -> str:
    """Format a value in the largest unit that divides it, so that a limit is never rounded."""
    unit = next((name for name, size in units.items() if value % size == 0), list(units)[-1])
    return f"{value / units[unit]:,g} {unit}"
