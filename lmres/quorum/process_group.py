"""The process groups of torchft's API. They only say how the replicas communicate: the manager owns the connections."""

from __future__ import annotations

from datetime import timedelta
from typing import Any, Protocol

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import Work

from lmres.errors import ProgramError
from lmres.quorum.collectives.program_group import refuse_other_collectives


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
    """Says that the replicas reduce the tensors of their GPUs with NCCL (``collectives/nccl.py``), and all others with
    gloo."""


ProcessGroupBabyGloo = ProcessGroupGloo
ProcessGroupBabyNCCL = ProcessGroupNCCL


class _Unavailable:
    """Can be imported, so that a program can choose its group by the device."""

    def __init__(self, timeout: timedelta = timedelta(seconds=60)) -> None:
        raise ProgramError(
            f"quorum mode does not support {type(self).__name__} in this version: use lmres.quorum.ProcessGroupGloo"
        )


class ProcessGroupXCCL(_Unavailable):
    """Not available in this version: raises RuntimeError."""


class ProcessGroupBabyXCCL(_Unavailable):
    """Not available in this version: raises RuntimeError."""


class _Manager(Protocol):
    """What ``ManagedProcessGroup`` needs of a ``lmres.quorum.Manager``."""

    def allreduce(self, tensor: torch.Tensor, *, reduce_op: Any) -> Work: ...

    def num_participants(self) -> int: ...


class ManagedProcessGroup(dist.ProcessGroup):  # type: ignore[misc]
    """A group of the living replicas for ``torch.distributed.all_reduce(..., group=...)``. FSDP2 uses it through
    ``set_all_reduce_hook``. Other collectives raise RuntimeError."""

    def __init__(self, manager: _Manager) -> None:
        super().__init__(0, 1)
        self._manager = manager
        self._name = ""

    def allreduce(self, tensors: list[torch.Tensor], opts: Any = None) -> Work:
        (tensor,) = tensors
        return self._manager.allreduce(tensor, reduce_op=getattr(opts, "reduceOp", opts or dist.ReduceOp.SUM))

    def register(self, name: str) -> dist.ProcessGroup:
        """Let torch find this group by its name. Functional collectives need that, and so does torchtitan."""
        devices = ["cpu", "cuda"] if torch.cuda.is_available() else ["cpu"]
        dist.Backend.register_backend(f"lmres-{name}", lambda *place: self, devices=devices)
        return dist.new_group([dist.get_rank()], backend=f"lmres-{name}", group_desc=name)

    @property
    def group_name(self) -> str:
        """Return the name that torch has given."""
        return self._name

    def _set_group_name(self, name: str) -> None:
        self._name = name

    def unregister(self) -> None:
        """Undo ``register``."""
        dist.destroy_process_group(self)

    def size(self) -> int:
        """Return the number of living replicas."""
        return self._manager.num_participants()

    def getBackendName(self) -> str:
        return "gloo"


refuse_other_collectives(ManagedProcessGroup, "ManagedProcessGroup supports all_reduce only, the program calls {!r}")
