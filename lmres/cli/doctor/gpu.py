"""``lmres doctor --gpu``: test a recovery on all visible GPUs, with DDP, with FSDP2 and with a CUDA graph."""

import platform
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from lmres import __version__
from lmres.cli.doctor import gpu_checks, host, launch
from lmres.cli.doctor.finding import CheckResult, run_checks
from lmres.drill.cluster import ClusterError, Node
from lmres.drill.gpu.trial import STRATEGIES, GpuTrial, TrialTimeout, Workload, probe_machine, time_pinning
from lmres.gemini.memory import measure_headroom
from lmres.policy.schema import Policy
from lmres.system.formatting import pluralize

DEFAULT_TIMEOUT_S = 285.0
"""Default time limit of the GPU trials, chosen so that the command ends within five minutes including cleanup."""
WORKLOAD = Workload()
SAMPLE_BYTES = 256 << 20
"""How much memory is pinned for each GPU if the size of the job is unknown."""


def run_gpu_checks(limit_s: float, pinned_bytes: int | None = None) -> dict[str, CheckResult]:
    """Check the installation and the GPUs, and run the trials if those checks pass. Progress goes to stderr.

    Args:
        limit_s: The time limit of the trials. Pinning ``pinned_bytes`` has a separate limit of the same length.
        pinned_bytes: The host memory that the job's workers pin on one host, if known.
    """
    deadline_s = time.monotonic() + limit_s
    versions = f"lmres {__version__}, Python {platform.python_version()}, {platform.platform()}"
    results = {"versions": CheckResult("ok", versions)}
    with tempfile.TemporaryDirectory(prefix="lmres-doctor-") as temp_dir:
        folder = Path(temp_dir)
        results |= run_checks(
            {"torch": launch.check_torch, "plugin": launch.check_plugin, "shared_memory": host.check_shared_memory}
        )
        try:
            machine = probe_machine(folder, deadline_s)
        except ClusterError as error:
            results["gpus"] = _failure("querying the GPUs", error, "check torch, and the driver with nvidia-smi")
            return results

        software = ", ".join(f"{component} {version}" for component, version in machine.versions.items())
        results["gpu_software"] = CheckResult("ok" if machine.gpus else "skip", software)
        results["gpus"] = gpu_checks.check_gpus(machine)
        if any(result.status == "fail" for result in results.values()):
            return results

        ranks = len(machine.gpus)
        for strategy, description in STRATEGIES.items():
            print(f"lmres: trying a recovery with {description} on {pluralize(ranks, 'GPU')}", file=sys.stderr)
            trial = GpuTrial(folder=folder, strategy=strategy, ranks=ranks, workload=WORKLOAD, deadline_s=deadline_s)
            results |= run_checks({f"{strategy}_resume": partial(check_strategy, trial)})

        print("lmres: timing the pinning of host memory, and the exit of killed workers", file=sys.stderr)
        if pinned_bytes is not None:
            deadline_s = time.monotonic() + limit_s
        results |= run_checks({"pinning": partial(_check_pinning, folder, ranks, pinned_bytes, deadline_s)})
    return results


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


def check_strategy(trial: GpuTrial, before_kill: Callable[[Node], None] | None = None) -> dict[str, CheckResult]:
    """Test one parallelism strategy by comparing an unprotected baseline with a run in which a worker is killed.

    Args:
        trial: The trial to run.
        before_kill: Called with the node just before its worker is killed.

    Returns:
        The results for the resume, the GPU memory and the overhead by name, or a single failure if a run failed.
    """
    resume = f"{trial.strategy}_resume"
    try:
        baseline = trial.run_baseline()
    except ClusterError as error:
        advice = "check that torch and NCCL work on these GPUs; NCCL_DEBUG=WARN shows more"
        return {resume: _failure("the baseline without protection", error, advice)}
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
