"""The ``lmres doctor`` check that Slurm or Kubernetes leaves enough time to save the state on preemption."""

import os
import re
import subprocess
import time
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from lmres.cli.doctor.finding import CheckResult
from lmres.gemini.memory import Segment
from lmres.policy.schema import Policy
from lmres.system.formatting import format_bytes

COMMAND_TIMEOUT_S = 10
SAMPLE_BYTES = 128 << 20
SHELLS = ("sh", "bash", "dash", "ash", "zsh")


def check_scheduler(
    policy: Policy | None, env: Mapping[str, str] = os.environ, *, vault_bytes: int | None = None
) -> CheckResult:
    """Detect whether this process runs under Slurm or Kubernetes, and check the job against that scheduler's limits."""
    if "SLURM_JOB_ID" in env:
        try:
            command = ("scontrol", "show", "config")
            process = subprocess.run(command, capture_output=True, text=True, timeout=COMMAND_TIMEOUT_S, check=True)
        except (OSError, subprocess.SubprocessError) as error:  # scontrol may be missing inside a container
            return CheckResult("skip", f"failed to query Slurm's limits with scontrol: {error}")

        end_time = env.get("SLURM_JOB_END_TIME", "")  # since Slurm 23.02
        remaining_s = None
        if end_time.isdigit():
            remaining_s = max(0.0, int(end_time) - time.time())
        grace = check_slurm(process.stdout, policy, remaining_s)
        return _with_vault_exit(grace, process.stdout, vault_bytes)

    if "KUBERNETES_SERVICE_HOST" in env or Path("/var/run/secrets/kubernetes.io").exists():
        return check_pod(Path("/proc/1/comm").read_text().strip(), policy)
    return CheckResult("skip", "this process was started neither by Slurm nor in Kubernetes")


def _with_vault_exit(result: CheckResult, config: str, vault_bytes: int | None) -> CheckResult:
    """Add to a result whether a killed vault exits before Slurm drains its node (``UnkillableStepTimeout``)."""
    match = re.search(r"^UnkillableStepTimeout\s*=\s*(\d+)", config, re.MULTILINE)
    if match is None:
        return result
    limit_s = int(match[1])
    bytes_per_s = _measure_freeing()
    found = (
        f"{result.found}\nSlurm drains a node if a killed process needs {limit_s} s to exit (UnkillableStepTimeout); "
        f"a killed vault frees about {format_bytes(round(limit_s * bytes_per_s))} in that time"
    )
    if vault_bytes is None or vault_bytes <= limit_s * bytes_per_s:
        return replace(result, found=found)
    advice = (
        f"a vault of {format_bytes(vault_bytes)} needs {vault_bytes / bytes_per_s:.0f} s if Slurm has to kill it: have "
        "UnkillableStepTimeout raised, or lower checkpoint.memory_limit_fraction"
    )
    return CheckResult("warn", found, "; ".join(filter(None, [result.advice, advice])))


def _measure_freeing() -> float:
    """Return how many bytes of snapshot memory one thread frees in a second."""
    segment = Segment(SAMPLE_BYTES)
    try:
        segment.populate()
    finally:
        start_s = time.monotonic()
        segment.close_now()
    return SAMPLE_BYTES / (time.monotonic() - start_s)


def check_slurm(config: str, policy: Policy | None, remaining_s: float | None = None) -> CheckResult:
    """Check that agents can write a checkpoint within Slurm's grace period after SIGTERM (``KillWait``).

    Args:
        config: The output of ``scontrol show config``.
        policy: The policy to check, or None to only report Slurm's limits.
        remaining_s: The time until the job's time limit, if known.
    """
    match = re.search(r"^KillWait\s*=\s*(\d+)", config, re.MULTILINE)
    if match is None:
        return CheckResult(
            "skip", "Slurm's configuration has no KillWait, so its grace period after SIGTERM is unknown"
        )

    kill_wait_s = int(match[1])
    summary = f"Slurm kills a job {kill_wait_s} s after SIGTERM (KillWait)"
    if remaining_s is not None:
        summary = f"this job's time limit is in {remaining_s / 60:.0f} min; {summary}"
    if policy is not None and policy.recovery.leave_within_s >= kill_wait_s:
        summary = f"{summary}, but agents take up to {policy.recovery.leave_within_s:g} s to save the state"
        return CheckResult("warn", summary, f"set recovery.leave_within_s below {kill_wait_s} in the policy")
    return _check_persistence(summary, policy)


def check_pod(first_process: str, policy: Policy | None) -> CheckResult:
    """Check that SIGTERM reaches torchrun in a Kubernetes pod, and report the grace period that the pod needs.

    Args:
        first_process: The name of the container's PID 1, the only process that receives SIGTERM.
        policy: The policy to check, if one was given.
    """
    if first_process in SHELLS:
        summary = f"the first process of this container is {first_process}, which does not pass SIGTERM on to torchrun"
        advice = "start torchrun directly, or with exec; else no state is saved when the pod is deleted"
        return CheckResult("warn", summary, advice)
    # A pod's grace period cannot be read from inside the pod.
    leave_s = (policy or Policy()).recovery.leave_within_s
    return _check_persistence(
        f"terminationGracePeriodSeconds of this pod must be more than {leave_s:g} (leave_within_s)", policy
    )


def _check_persistence(summary: str, policy: Policy | None) -> CheckResult:
    """Return ``summary`` as a passed check, or as a warning if the policy has no checkpoint directory."""
    if policy is not None and policy.checkpoint.durable.directory is None:
        summary = f"{summary}; the state is lost if the job is killed, because it is only in memory"
        advice = "set checkpoint.durable.directory in the policy to a folder that all hosts share"
        return CheckResult("warn", summary, advice)
    return CheckResult("ok", summary)
