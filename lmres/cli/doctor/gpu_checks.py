"""Turn the measurements of ``lmres doctor --gpu`` into check results.

Timings never fail a check, because other jobs on the host can distort them.
"""

import math
from collections import Counter
from collections.abc import Sequence

from lmres.cli.doctor.finding import CheckResult
from lmres.cli.text import format_seconds
from lmres.drill.gpu.assumptions.table import ASSUMPTIONS
from lmres.drill.gpu.reports import Checked, FinalState, Machine
from lmres.drill.gpu.trial import PinningTimes, RunResult
from lmres.system.formatting import format_bytes, join_truncated

MIN_FREE_BYTES = 2 << 30
"""Free GPU memory that a trial needs for its model and for the NCCL and cuBLAS buffers."""
BUSY_BYTES = 2 << 30
"""A GPU with more memory in use counts as busy. The driver and one CUDA context occupy less than this."""
WEIGHT_TOLERANCE = 1e-4
"""Allowed weight difference, relative to the norm. Rounding errors stay far below it, and one lost step exceeds it."""
MEMORY_WARN_SHARE = 0.02
MEMORY_FAIL_SHARE = 0.25
OVERHEAD_WARN_SHARE = 0.05
EXIT_WARN_S = 30.0
BUG_REPORT_ADVICE = "report this as a bug, with this whole table"
_SELECT_IDLE = "select idle GPUs with CUDA_VISIBLE_DEVICES"


def check_gpus(machine: Machine) -> CheckResult:
    """Check that usable GPUs exist, with enough free memory to run the trial without starving another job."""
    if machine.visible_devices is None:
        selection = ""
    else:
        selection = f" (CUDA_VISIBLE_DEVICES={machine.visible_devices})"
    if not machine.gpus:
        advice = "run this on a host with a GPU and a CUDA build of torch; lmres doctor without --gpu needs neither"
        return CheckResult("fail", f"no GPU is available{selection}, so nothing was tried: {machine.error}", advice)

    unusable = []
    busy = []
    for index, gpu in enumerate(machine.gpus):
        used_bytes = gpu.total_bytes - gpu.free_bytes
        if gpu.error:
            unusable.append(f"cuda:{index} cannot be used: {gpu.error}")
        elif gpu.free_bytes < MIN_FREE_BYTES:
            unusable.append(
                f"cuda:{index} has {format_bytes(gpu.free_bytes)} free, and needs {format_bytes(MIN_FREE_BYTES)}"
            )
        elif used_bytes > BUSY_BYTES:
            busy.append(f"cuda:{index} already has {format_bytes(used_bytes)} in use")

    models = Counter(
        gpu.name if gpu.error else f"{gpu.name} with {format_bytes(gpu.total_bytes)}" for gpu in machine.gpus
    )
    summary = ", ".join(f"{count} x {model}" for model, count in models.items()) + selection
    details = "\n".join([summary, *unusable, *busy])
    if unusable:
        return CheckResult("fail", details, _SELECT_IDLE)
    if busy:
        return CheckResult("warn", details, f"another job may distort the times; {_SELECT_IDLE}")
    return CheckResult("ok", details)


def rate_assumptions(results: Sequence[Checked]) -> dict[str, CheckResult]:
    """Return a summary named ``assumptions``, and a failed result under the name of each broken assumption."""
    held = sum(result.status == "holds" for result in results)
    unchecked: dict[str, list[str]] = {}
    failures = {}
    for result in results:
        assumption = ASSUMPTIONS[result.name]
        if result.status == "unchecked":
            unchecked.setdefault(result.detail, []).append(result.name)
        elif result.status == "broken":
            found = f"assumed: {assumption.statement}\nfound: {result.detail}"
            failures[result.name] = CheckResult("fail", found, f"{assumption.consequence}; {BUG_REPORT_ADVICE}")

    lines = [f"{held} of {len(results)} assumptions about CUDA, NCCL and torch are confirmed"]
    lines += [f"not checked ({reason}): {join_truncated(names)}" for reason, names in unchecked.items()]
    return {"assumptions": CheckResult("warn" if failures else "ok", "\n".join(lines)), **failures}


def check_resume(baseline: RunResult, protected: RunResult) -> CheckResult:
    """Check that the run stayed protected, resumed from a snapshot, and ended with the baseline's weights."""
    for event in protected.events_named("protection_off"):
        if "checkpoint" in event["parts"]:
            return CheckResult("fail", f"snapshots were turned off: {event['reason']}", BUG_REPORT_ADVICE)
    for event in protected.events_named("resume_degraded"):
        return CheckResult(
            "fail", f"the resume had the level {event['to']}, not exact: {event['reason']}", BUG_REPORT_ADVICE
        )

    recoveries = protected.events_named("recovery_completed")
    step = protected.events_named("generation_started")[-1]["resume_step"]
    if not step or not recoveries or not recoveries[-1]["exact"]:
        return CheckResult(
            "fail", "the workers restarted, but did not resume exactly from a snapshot", BUG_REPORT_ADVICE
        )

    resumed = f"resumed from step {step} in {format_seconds(recoveries[-1]['total_s'])} s"
    pairs = list(zip(baseline.final_states, protected.final_states, strict=True))
    difference = max(_relative_difference(expected, actual) for expected, actual in pairs)
    if difference > WEIGHT_TOLERANCE:
        summary = f"{resumed}, but the final weights differ from the baseline by {difference:.1e} of their norm"
        return CheckResult("fail", summary, BUG_REPORT_ADVICE)
    if all(expected.digest == actual.digest for expected, actual in pairs):
        return CheckResult("ok", f"{resumed}; the final state equals the baseline bit for bit")
    return CheckResult("ok", f"{resumed}; the final weights equal the baseline within rounding ({difference:.1e})")


def _relative_difference(expected: FinalState, actual: FinalState) -> float:
    difference = math.dist(expected.weights, actual.weights) / math.hypot(*expected.weights)
    return math.inf if math.isnan(difference) else difference


def check_device_memory(baseline: RunResult, protected: RunResult) -> CheckResult:
    """Compare each worker's device memory with the baseline, before the kill and after the resume."""
    peaks = []
    for report in [*protected.timings, *protected.final_states]:
        expected = baseline.final_states[report.rank]
        if report.contexts > expected.contexts:
            summary = f"rank {report.rank} has CUDA contexts on {report.contexts} GPUs instead of {expected.contexts}"
            return CheckResult("fail", summary, BUG_REPORT_ADVICE)
        peaks.append((max(0, report.peak_bytes - expected.peak_bytes), expected.peak_bytes))
    extra_bytes, baseline_bytes = max(peaks)
    if not baseline_bytes:  # the cudaMallocAsync allocator backend lacks this counter
        return CheckResult("skip", "torch's allocator reported no device memory usage")

    share = extra_bytes / baseline_bytes
    summary = (
        f"{format_bytes(extra_bytes)} ({share:.1%}) above the baseline's peak of {format_bytes(baseline_bytes)} per GPU"
    )
    if share > MEMORY_FAIL_SHARE:
        return CheckResult("fail", summary, BUG_REPORT_ADVICE)
    if share > MEMORY_WARN_SHARE:
        return CheckResult("warn", summary, f"a job that fills its GPUs may run out of memory; {BUG_REPORT_ADVICE}")
    return CheckResult("ok", summary)


def check_overhead(baseline: RunResult, protected: RunResult) -> CheckResult:
    """Check the overhead of protection, by comparing the slowest rank's mean step time in the two runs."""
    baseline_ms = max(timing.step_ms for timing in baseline.timings)
    protected_ms = max(timing.step_ms for timing in protected.timings)
    share = protected_ms / baseline_ms - 1
    summary = f"{share:+.1%}: a step takes {protected_ms:.1f} ms with protection, and {baseline_ms:.1f} ms without"
    if share > OVERHEAD_WARN_SHARE:
        return CheckResult("warn", summary, f"if the result is the same on an idle host, {BUG_REPORT_ADVICE}")
    return CheckResult("ok", summary)


def check_pinning(times: PinningTimes, job_bytes: int | None) -> dict[str, CheckResult]:
    """Report the times of pinning and of the exit, extrapolated to ``job_bytes`` if the host had room for less."""
    size = format_bytes(times.total_bytes)
    pinning = f"pinning {size} of snapshot buffers takes {format_seconds(times.pin_s)} s after each start"
    exiting = f"killed workers with {size} of pinned memory exit in {format_seconds(times.exit_s)} s"
    scale = 1.0
    if job_bytes is None:
        exiting += "\nfor your job's size, give --total-state-gib and --sharded-over"
    elif job_bytes > times.total_bytes:
        scale = job_bytes / times.total_bytes
        full_size = f"the job's {format_bytes(job_bytes)} do not fit now, and would take about"
        pinning += f"\n{full_size} {format_seconds(scale * times.pin_s)} s"
        exiting += f"\n{full_size} {format_seconds(scale * times.exit_s)} s"

    results = {"pinning": CheckResult("ok", pinning), "worker_exit": CheckResult("ok", exiting)}
    if times.failed_chunks:
        results["pinning"] = CheckResult(
            "warn",
            f"the driver has refused to pin a part of {size}, so training would wait for each snapshot",
            "check the kernel log, and the limit on locked memory (ulimit -l)",
        )
    if scale * times.exit_s > EXIT_WARN_S:
        advice = "every restart takes that much longer; shard the state over more hosts to shorten it"
        results["worker_exit"] = CheckResult("warn", exiting, advice)
    return results
