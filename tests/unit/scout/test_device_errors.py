"""Errors of CUDA, its libraries and NCCL, as torch words them, and where they come from."""

import pytest

from lmres.scout.device_errors import classify_device_error
from lmres.scout.evidence import abort_message, classify_exception
from tests.unit.scout.device_messages import MESSAGES, STACK, WATCHDOG

FINDINGS = {
    "hardware": ("process_crash", "primary"),
    "program": ("user_exception", "primary"),
    "memory": ("out_of_memory", "primary"),
    "peer": ("unknown", "secondary"),
    "unclear": ("process_crash", "primary"),
}
CASES = [pytest.param(o, m, id=f"{o}-{i}") for o, messages in MESSAGES.items() for i, m in enumerate(messages)]


@pytest.mark.parametrize(("source", "message"), CASES)
def test_an_exception_of_the_programs_thread(source: str, message: str) -> None:
    assert classify_device_error(message) == source
    finding = classify_exception(type_name="RuntimeError", message=message + STACK)
    assert (finding.failure_class, finding.weight) == FINDINGS[source]


@pytest.mark.parametrize("thread", [WATCHDOG, ""], ids=["watchdog", "destructor"])
@pytest.mark.parametrize(("source", "message"), CASES)
def test_the_output_of_an_abort(source: str, message: str, thread: str) -> None:
    before = "skipped a batch: CUDA out of memory\nterminate called after throwing an instance of 'c10::Error'\n"
    assert classify_device_error(abort_message(f"{before}  what():  {thread}{message}{STACK}")) == source


@pytest.mark.parametrize("message", ["", "invalid argument", "the cache is out of memory", "too many values to unpack"])
def test_other_errors_are_not_the_devices(message: str) -> None:
    assert classify_device_error(message) is None
    assert abort_message(f"skipped a batch: CUDA out of memory\n  what():  {message}\n") == ""


NCCL2_WAIT = "Waiting 15000ms for health check and flight recorder dump before aborting"
NCCL2_ABORT = "Aborting process on rank 1 due to"


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        ([f"{NCCL2_ABORT} error - nccl hit async error: remote process exited or there was a network error"], "peer"),
        ([f"{NCCL2_ABORT} error - nccl hit async error: unhandled system error (run with NCCL_DEBUG=INFO)"], "peer"),
        ([f"{NCCL2_ABORT} timeout - timeout watchdog detected operation timeout", NCCL2_WAIT], "peer"),
        ([NCCL2_WAIT], "peer"),
        (["Operation timed out after 600012 ms"], "peer"),
        (["nccl hit async error on rank 1: remote process exited or there was a network error"], "peer"),
        (["nccl hit async error on rank 1: unhandled cuda error (run with NCCL_DEBUG=INFO for details)"], "unclear"),
        (["Operation timed out after 600012 ms", "free(): invalid pointer"], None),
        (
            [
                "CUDA error during end event query: CUDA error: uncorrectable ECC error encountered",
                f"{NCCL2_ABORT} error - timeout watchdog detected operation error",
                NCCL2_WAIT,
            ],
            "hardware",
        ),
    ],
    ids=["remote", "system", "timeout", "only the last line", "late group", "async", "async cuda", "survived", "ecc"],
)
def test_an_abort_of_nccl2_is_judged_by_its_log_lines(lines: list[str], expected: str | None) -> None:
    output = "".join(
        f"[rank1]:[E104 12:00:00.0 ProcessGroupNCCL.cpp:1] [TC][rank=1][name=0] {line}\n" for line in lines
    )
    assert classify_device_error(abort_message(output)) == expected
