"""The process groups of torchft's API. They only say how the replicas communicate: the manager owns the connections."""

from __future__ import annotations

from datetime import timedelta


class ProcessGroupGloo:
    """Says that the replicas communicate with gloo. ``timeout`` is accepted for torchft's programs; nothing waits for
    it, because the death of a replica is noticed at once."""

    def __init__(self, timeout: timedelta = timedelta(seconds=60)) -> None:
        self.timeout = timeout

    def errored(self) -> None:
        """Return None: a failed collective is repeated, not reported."""

    def shutdown(self) -> None:
        """Do nothing: ``Manager.shutdown`` closes the connections."""


class ProcessGroupNCCL(ProcessGroupGloo):
    """Says that the replicas reduce the tensors of their GPUs with NCCL (``nccl.py``), and all others with gloo."""


ProcessGroupBabyNCCL = ProcessGroupNCCL


class _Unavailable:
    """Can be imported, so that a program can choose its group by the device."""

    def __init__(self, timeout: timedelta = timedelta(seconds=60)) -> None:
        raise RuntimeError(
            f"quorum mode does not support {type(self).__name__} in this version: use lmres.quorum.ProcessGroupGloo"
        )


class ProcessGroupXCCL(_Unavailable):
    """Not available in this version: raises RuntimeError."""


class ProcessGroupBabyXCCL(_Unavailable):
    """Not available in this version: raises RuntimeError."""
