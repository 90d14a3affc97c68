"""The features of lmres and their test files, for ``tests/run.sh --feature NAME``.

A feature has the directory ``tests/e2e/NAME`` and the files that its patterns match. A pattern omits ``tests/``,
``test_`` and ``.py``, so ``*/scout/hangs`` matches ``tests/unit/scout/test_hangs.py``. A file may belong to several
features, and must belong to at least one.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from fnmatch import fnmatchcase

from tests.check import parts


@dataclass(frozen=True)
class Feature:
    description: str
    patterns: str
    """Separated by white space."""


FEATURES = {
    "launch": Feature(
        "lmres run, the options of torchrun, the policy file, and joining a run",
        """launch_lines/* golden/launch golden/slot_order properties/order_* properties/policy_* */prefix/* */policy/*
        */cli/policy */rendezvous/options */rendezvous/node_rank */rendezvous/state_dir */rendezvous/wrappers
        */rendezvous/*_join* */adapters/bootstrap */adapters/import_watch */system/addresses */system/dns_lookup
        */system/port_ranges */system/container */system/advice""",
    ),
    "warm_start": Feature(
        "fork servers, warm workers and compiler caches",
        """*/rendezvous/warm_start */rendezvous/fork_safety */rendezvous/compiler_caches */adapters/warm_environ
        */system/python_support */system/lazy_dataclasses */link/import_order""",
    ),
    "recovery": Feature(
        "crashed workers, lost hosts and standbys: the agent, the planner and the simulator",
        """stories/failures golden/* properties/decide_* sim/seeds sim/mutants sim/determinism sim/racks sim/reach
        sim/replay sim/eviction sim/size sim/survivable unit/rendezvous/* unit/link/*
        contract/rendezvous/worker* contract/rendezvous/peer_monitor
        */scout/evidence */scout/outages */scout/oom */scout/leaks */system/internal_errors */system/linux
        */system/oom_score */system/program_frame */system/silence */system/suspension""",
    ),
    "hosts": Feature("runs on hosts that share only the network", "*/rendezvous/site_probe"),
    "store": Feature(
        "the tcp store, etcd, and the loss of the store",
        """*/store/* */store_host properties/store_engine */rendezvous/etcd_members */rendezvous/file_store
        */cli/doctor_etcd sim/lost_store sim/short_leases""",
    ),
    "security": Feature(
        "secrets, authentication and untrusted data",
        """*/store/secret */system/handshake */autoresume/untrusted_graph */quorum/unpickling */gemini/channel
        */rendezvous/state_dir */system/user_secret */autoresume/withheld sim/access
        */system/credentials */system/networks */gemini/file_modes */rendezvous/*run_lock""",
    ),
    "snapshots": Feature(
        "capturing the state, the vault, and copies on other hosts",
        """unit/gemini/* contract/gemini/vault* contract/gemini/transfer contract/gemini/channel
        contract/gemini/copy_network contract/gemini/large_state contract/gemini/shared_parts properties/budget_*
        contract/gemini/link_choice
        properties/codec_* device/capture */adapters/capture_* */adapters/checksum */adapters/schedule
        */adapters/snapshot_interval */adapters/boundaries */autoresume/no_optimizer_step */autoresume/root_modules
        */adapters/subclasses */adapters/session_facade */rendezvous/vault_controller */rendezvous/protection_monitor
        */adapters/snapshot_driver */system/cgroups""",
    ),
    "checkpoints": Feature(
        "checkpoint files, buckets, stored formats, export, rollback and lmres.enable",
        """stories/jobs */*checkpoint* */export/* */gemini/bucket_kinds */gemini/mounted_bucket */gemini/s3_failures
        */gemini/storage */gemini/reading */gemini/durable */gemini/set_aside */adapters/format* */adapters/upgrade
        */project/migrations
        */autoresume/enable* */adapters/schema */rendezvous/rollback */system/storage_url
        */system/file_times */system/atomic_files""",
    ),
    "resume": Feature(
        "returning an unchanged program to its step: loops, variables, loaders, outputs and verification",
        """*/autoresume/*resume* */adapters/loader* */autoresume/loader* */autoresume/loop_exits
        */autoresume/lines_before_step
        */autoresume/outputs */autoresume/restore_point */autoresume/changed_constants */autoresume/trainer_habits
        */adapters/ddp_buckets */autoresume/deferred_reads */autoresume/clocks */autoresume/process_clock
        */autoresume/seek_python_versions */adapters/batch_sketch */autoresume/bytecode */autoresume/call_path
        */autoresume/frames */autoresume/sandbox */autoresume/setup_changes */adapters/time_limits
        */autoresume/variables */adapters/verification */adapters/compatibility */autoresume/untraced_setup
        */autoresume/unfinished_saves */autoresume/transactions */autoresume/saved_state */autoresume/large_state
        */autoresume/packing */autoresume/new_paths
        */adapters/scheduler_settings */autoresume/leftovers */autoresume/new_host */adapters/declared */fallback
        */autoresume/attempts */autoresume/passive_ranks */autoresume/library_objects */autoresume/moved_data
        generated/*""",
    ),
    "rehearsal": Feature("lmres rehearse with a command, and its comparison of two runs", "unit/rehearsal/*"),
    "corpus": Feature("every program of the corpus, each with a failure, also on the simulated GPU", "corpus/*"),
    "resizing": Feature(
        "shrinking, growing, and continuing on another number of ranks",
        "stories/groups */*resizing* */adapters/resharding_reads",
    ),
    "shutdown": Feature(
        "the end of a run: success, signals, preemption and lmres stop",
        """*/*preemption* */*signals */*shutdown* */*pause */*pausing */gemini/last_step
        */gemini/emergency_checkpoints */adapters/interrupts */adapters/gloo_threads""",
    ),
    "hangs": Feature(
        "detecting and localizing hangs, without false alarms",
        """golden/detections properties/device_hangs properties/scout_* device/timeline */scout/activity */scout/hangs
        */scout/localize */scout/standstill
        */scout/resume_timeouts */scout/peer_groups_and_links */rendezvous/hang_monitor
        */rendezvous/*inspection */rendezvous/stacks */rendezvous/node_monitors */adapters/worker_watch
        */adapters/sampling */adapters/flight_recorder
        */adapters/progress_page */adapters/call_site_profiler */adapters/timeline */system/thread_frames""",
    ),
    "stragglers": Feature(
        "slow ranks, devices and links",
        "properties/device_stragglers */scout/straggler */adapters/stream_times */rendezvous/hang_monitor",
    ),
    "corruption": Feature(
        "silent data corruption: comparing replicas, and replay",
        """*/*corruption device/replay */adapters/replay* */adapters/divergence */gemini/*certify */gemini/replay_pace
        */scout/consensus */scout/judge""",
    ),
    "numerics": Feature(
        "NaN and spikes of the loss",
        "*/rendezvous/numerical_faults */scout/spikes */adapters/skipped_updates",
    ),
    "health": Feature(
        "health checks of hosts, GPUs and the network",
        """*/scout/health* */scout/devices */scout/kernel_log */scout/pairs */rendezvous/*health*
        device/pair_check""",
    ),
    "transparency": Feature(
        "a healthy program behaves as under plain torchrun: patches, debuggers, the compiler, the cost of a step",
        "*/adapters/patches */autoresume/shared_tracing */system/warning_filters",
    ),
    "code": Feature(
        "pinned code and lmres update",
        "*/*update */updates */replica_updates */update_arguments */code_* */link/version_history */bulk_reads",
    ),
    "quorum": Feature(
        "quorum mode, the lighthouse and torchft's API",
        """stories/groups */quorum/* */replicas golden/replica_updates properties/assignment_* properties/epochs
        device/quorum_groups device/nccl*""",
    ),
    "frameworks": Feature(
        "Transformers, Accelerate, Lightning, DeepSpeed, Megatron Core, TorchTitan, trackers and user adapters",
        """*/adapters/frameworks */adapters/megatron */adapters/registry */adapters/user_adapter
        */adapters/engine_interfaces */adapters/untested_version */adapters/framework_names""",
    ),
    "gpu": Feature(
        "CUDA and NCCL, on the simulated GPU",
        """device/* e2e/*/device_* */adapters/cuda_graphs */*device_errors */rendezvous/gpu_workers */cli/doctor_gpu
        */adapters/device_meter""",
    ),
    "monitoring": Feature(
        "status, incidents, the log, events, metrics, the dashboard and the webhook",
        """*/observer/* */cli/run_commands */cli/top_and_dashboard */rendezvous/*output */rendezvous/log_lines
        */cli/report */rendezvous/event_log */rendezvous/recoveries */system/worker_output */project/released_json""",
    ),
    "tools": Feature(
        "lmres doctor, drill, bench and simulate",
        "*/cli/doctor* */cli/bench */cli/simulate */drill/* */fleet/*",
    ),
    "recipes": Feature("the recipes for Slurm, Kubernetes and ssh", "*/project/examples"),
    "docs": Feature("the manual, its guides and the demonstration", "unit/project/* check/documents"),
    "packaging": Feature(
        "the wheel, and other versions of Python, torch and the frameworks",
        "contract/project/* */project/public_api */project/imports",
    ),
    "checks": Feature("lint, types, and this test runner", "check/* */project/leak_check"),
}


def patterns_of(feature: str) -> list[str]:
    return [f"e2e/{feature}/*", *FEATURES[feature].patterns.split()]


def matches(file: str, pattern: str) -> bool:
    """Return whether a pattern matches a test file, which is given by its path from the repository's root."""
    return fnmatchcase(file.removeprefix("tests/").removesuffix(".py").replace("/test_", "/"), pattern)


def files_of(features: Iterable[str]) -> list[str]:
    """Return the test files of these features."""
    patterns = [pattern for feature in features for pattern in patterns_of(feature)]
    return [file for file in parts.files() if any(matches(file, pattern) for pattern in patterns)]
