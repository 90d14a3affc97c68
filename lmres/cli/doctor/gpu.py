"""``lmres doctor --gpu``: check the assumptions about the GPUs, and try a recovery with DDP, FSDP2 and a CUDA graph."""

import platform
import sys
import tempfile
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path

from lmres import __version__
from lmres.cli.doctor import gpu_checks, gpu_fallback, host, launch
from lmres.cli.doctor.finding import CheckResult, run_checks
from lmres.drill.cluster import ClusterError, Node
from lmres.drill.gpu.assumptions.table import ASSUMPTIONS
from lmres.drill.gpu.trial import (
    STRATEGIES,
    GpuTrial,
    RunResult,
    TrialTimeout,
    Workload,
    check_assumptions,
    probe_machine,
    time_pinning,
)
from lmres.gemini.memory import measure_headroom
from lmres.policy.schema import Policy
from lmres.system.formatting import pluralize

DEFAULT_TIMEOUT_S = 285.0
"""Default time limit of each GPU trial, of each repetition, and of each assumption's check."""
PARTS = (*STRATEGIES, "pinning", "assumptions")
WORKLOAD = Workload()
SAMPLE_BYTES = 256 << 20
"""How much memory is pinned for each GPU if the size of the job is unknown."""


def run_gpu_checks(
    limit_s: float, pinned_bytes: int | None = None, only: Collection[str] = PARTS
) -> dict[str, CheckResult]:
    """Check the installation and the GPUs, and run the trials if those checks pass. Progress goes to stderr.

    Args:
        limit_s: The time limit of each trial, and of each other step.
        pinned_bytes: The host memory that the job's workers pin on one host, if known.
        only: The ``PARTS`` and the single assumptions to check.
    """
    versions = f"lmres {__version__}, Python {platform.python_version()}, {platform.platform()}"
    results = {"versions": CheckResult("ok", versions)}
    with tempfile.TemporaryDirectory(prefix="lmres-doctor-") as temp_dir:
        folder = Path(temp_dir)
        results |= run_checks(
            {"torch": launch.check_torch, "plugin": launch.check_plugin, "shared_memory": host.check_shared_memory}
        )
        try:
            machine = probe_machine(folder, time.monotonic() + limit_s)
        except ClusterError as error:
            results["gpus"] = _failure("querying the GPUs", error, "check torch, and the driver with nvidia-smi")
            return results

        software = ", ".join(f"{component} {version}" for component, version in machine.versions.items())
        results["gpu_software"] = CheckResult("ok" if machine.gpus else "skip", software)
        results["gpus"] = gpu_checks.check_gpus(machine)
        if _has_failure(results):
            return results

        ranks = len(machine.gpus)
        results |= _run_trials(folder, [strategy for strategy in STRATEGIES if strategy in only], ranks, limit_s)

        if "pinning" in only:
            print("lmres: timing the pinning of host memory, and the exit of killed workers", file=sys.stderr)
            deadline_s = time.monotonic() + limit_s
            results |= run_checks({"pinning": partial(_check_pinning, folder, ranks, pinned_bytes, deadline_s)})

        if names := [name for name in ASSUMPTIONS if name in only or "assumptions" in only]:
            print(f"lmres: checking {pluralize(len(names), 'assumption')} about CUDA and NCCL", file=sys.stderr)
            try:
                results |= gpu_checks.rate_assumptions(check_assumptions(folder, ranks, names, limit_s))
            except ClusterError as error:
                results["assumptions"] = _failure("checking the assumptions", error, gpu_checks.BUG_REPORT_ADVICE)
    return results


def _run_trials(folder: Path, strategies: list[str], ranks: int, limit_s: float) -> dict[str, CheckResult]:
    """Run the trials. If a protected run fails although its baseline works, look for a policy that passes.

    Args:
        folder: The folder for logs.
        strategies: The keys of ``STRATEGIES`` to try.
        ranks: The number of GPUs.
        limit_s: The time limit of each trial, so that one which hangs does not fail the later ones.
    """
    results: dict[str, CheckResult] = {}
    failed: list[tuple[GpuTrial, RunResult]] = []

    def run(trial: GpuTrial) -> dict[str, CheckResult]:
        try:
            baseline = trial.run_baseline()
        except ClusterError as error:
            advice = "check that torch and NCCL work on these GPUs; NCCL_DEBUG=WARN shows more"
            return {f"{trial.strategy}_resume": _failure("the baseline without protection", error, advice)}
        compared = compare_with_baseline(trial, baseline)
        if _has_failure(compared):
            failed.append((trial, baseline))
        return compared

    def passes_without(parts: list[str]) -> bool:
        policy = gpu_fallback.policy_without(parts)
        change = f" without {', '.join(parts)}" if parts else ""
        for trial, baseline in failed:
            print(f"lmres: trying {STRATEGIES[trial.strategy]} again{change}", file=sys.stderr)
            repetition = replace(trial, policy=policy, deadline_s=time.monotonic() + limit_s)
            if _has_failure(compare_with_baseline(repetition, baseline)):
                return False
        return True

    for strategy in strategies:
        print(f"lmres: trying a recovery with {STRATEGIES[strategy]} on {pluralize(ranks, 'GPU')}", file=sys.stderr)
        deadline_s = time.monotonic() + limit_s
        trial = GpuTrial(folder=folder, strategy=strategy, ranks=ranks, workload=WORKLOAD, deadline_s=deadline_s)
        results |= run_checks({f"{strategy}_resume": partial(run, trial)})
    if failed:
        results |= run_checks({"fallback_policy": partial(gpu_fallback.find_passing_policy, passes_without)})
    return results


def _has_failure(results: Mapping[str, CheckResult]) -> bool:
    return any(result.status == "fail" for result in results.values())


def _check_pinning(folder: Path, ranks: int, job_bytes: int | None, deadline_s: float) -> dict[str, CheckResult]:
    """Time the pinning and the exit, with no more memory than a vault would be allowed.

    Args:
        folder: The folder for logs.
        ranks: The number of GPUs.
        job_bytes: The host memory that the job's workers pin on one host, or None to use a sample.
        deadline_s: The deadline, on the monotonic clock.
    """
    limit = measure_headroom(0, Policy().checkpoint.memory_limit_fraction).limit
    total_bytes = min(job_bytes or ranks * SAMPLE_BYTES, limit)
    if total_bytes <= 0:
        return {"pinning": CheckResult("skip", "this host has no free memory for snapshots")}
    try:
        times = time_pinning(folder, ranks, total_bytes, deadline_s)
    except ClusterError as error:
        return {"pinning": _failure("pinning host memory", error, gpu_checks.BUG_REPORT_ADVICE)}
    return gpu_checks.check_pinning(times, job_bytes)


def compare_with_baseline(
    trial: GpuTrial, baseline: RunResult, before_kill: Callable[[Node], None] | None = None
) -> dict[str, CheckResult]:
    """Compare a protected run, in which a worker is killed, with the unprotected baseline.

    Args:
        trial: The trial to run.
        baseline: The result of its baseline.
        before_kill: Called with the node just before its worker is killed.

    Returns:
        The results for the resume, the GPU memory and the overhead by name, or a single failure if a run failed.
    """
    resume = f"{trial.strategy}_resume"
    try:
        protected = trial.run_with_kill(before_kill)
    except ClusterError as error:
        return {resume: _failure("the protected run", error, gpu_checks.BUG_REPORT_ADVICE)}
    return {
        resume: gpu_checks.check_resume(baseline, protected),
        f"{trial.strategy}_memory": gpu_checks.check_device_memory(baseline, protected),
        f"{trial.strategy}_overhead": gpu_checks.check_overhead(baseline, protected),
    }


def _failure(what: str, error: ClusterError, advice: str) -> CheckResult:
    if isinstance(error, TrialTimeout):
        advice = f"if this host is slow or busy, raise --trial-limit; otherwise {advice}"
    return CheckResult("fail", f"{what} failed: {error}", advice)
