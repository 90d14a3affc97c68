"""``quorum.algorithm`` for unchanged programs: replicas train by themselves, and average now and then.

DDP gets its own gradients back as if those of all replicas were equal. After every ``every`` steps, before the next
step, all replicas get the same parameters: the mean (LocalSGD), or a step of an outer optimizer along the mean of
how far they have moved (DiLoCo, with the settings of its authors). In between they differ, so new ones enter only then.
The first average of a model is the mean also with DiLoCo.

Sources: LocalSGD, arXiv 1805.09767. DiLoCo, arXiv 2311.08105.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.weak import WeakTensorKeyDictionary

from lmres.adapters.capture.tensors import view_as_bits
from lmres.adapters.replica.engine import ReplicaEngine
from lmres.quorum.collectives.device import make_restore_fn
from lmres.quorum.collectives.gloo import allreduce_options
from lmres.quorum.collectives.gradients import sync_replicated_dtensors
from lmres.quorum.collectives.reductions import Reduction, ReductionBatch, local_shard, no_scaling
from lmres.quorum.collectives.replicas import QuorumSession

OUTER_LR = 0.7
OUTER_MOMENTUM = 0.9
MAX_MODELS = 32
"""Older ones are not averaged any more."""
OUTER_STATE_KEY = "lmres.outer"
"""The name of DiLoCo's state in that of the program."""


class ModelAverager:
    """Averages the models of a program. DiLoCo's own state is the last common parameters and the outer momentum."""

    def __init__(self, engine: ReplicaEngine, replicas: QuorumSession, *, is_diloco: bool) -> None:
        self._engine = engine
        self._replicas = replicas
        self._reductions = ReductionBatch(replicas, replicas.new_tracker())
        self._is_diloco = is_diloco
        self._outer_state = WeakTensorKeyDictionary()
        """For each parameter its last common value, and its momentum. They are on the host: a GPU may have no room."""
        self._averaged_ages: tuple[int, ...] = ()

    def state_dict(self) -> dict[str, list[torch.Tensor]]:
        parameters = _unique_tensors("parameters", self._models_by_age())
        return {
            key: list(self._outer_state[parameter])
            for key, parameter in parameters.items()
            if parameter in self._outer_state
        }

    def load_state_dict(self, state: dict[str, list[torch.Tensor]]) -> None:
        for key, parameter in _unique_tensors("parameters", self._models_by_age()).items():
            if key in state:
                self._outer_state[parameter] = tuple(state[key])

    def averaged_models(self) -> list[torch.nn.Module]:
        """Return the models that were averaged at this boundary."""
        return [model for age, model in self._models_by_age().items() if age in self._averaged_ages]

    def on_step_boundary(self, step: int) -> None:
        """Average if it is time to. ``step`` steps are over."""
        if step == 0 or step % self._replicas.config.sync_every != 0:
            return

        models = self._find_changed_models()
        self._averaged_ages = tuple(models)
        parameters = list(_unique_tensors("parameters", models).values())
        buffers = [buffer for buffer in _unique_tensors("buffers", models).values() if buffer.is_floating_point()]
        shards = [local_shard(tensor) for tensor in (*parameters, *buffers)]
        self._allreduce(shards, dist.AllreduceOptions(), scale=lambda num_replicas: 1 / num_replicas)

        if self._replicas.ranks.size > 1:  # a replica that has died may be in the mean of one rank, and not of another
            self._sync_within_replica(models)
        if self._is_diloco:
            self._outer_step(parameters)

    def _sync_within_replica(self, models: Mapping[int, torch.nn.Module]) -> None:
        """Make the parameters that several ranks of this replica hold identical on these ranks."""
        modules = (module for model in models.values() for module in model.modules())
        ddp_modules = [module for module in modules if isinstance(module, DistributedDataParallel)]
        ddp_parameters = _unique_tensors("parameters", dict(enumerate(ddp_modules))).values()
        calls = (([local_shard(parameter)], dist.BroadcastOptions()) for parameter in ddp_parameters)
        self._replicas.ranks.run("broadcast", *calls)  # from rank 0
        sync_replicated_dtensors(parameter for model in models.values() for parameter in model.parameters())

    def _models_by_age(self) -> dict[int, torch.nn.Module]:
        """Return the models that the program has used, by their age: 0 for the newest. So a model has the same number
        on all ranks, also if one of them has called another one before, for example to print a summary."""
        roots = self._engine.roots
        models = {
            roots.count - number: root for number, _, root in roots.entries() if isinstance(root, torch.nn.Module)
        }
        return {age: models[age] for age in sorted(models) if age < MAX_MODELS}

    def _find_changed_models(self) -> dict[int, torch.nn.Module]:
        """Return the models that have changed since the last average. All ranks agree on them, because Python frees a
        model that the program has dropped at another time on each rank."""
        models = self._models_by_age()
        flags = []
        for age in range(MAX_MODELS):
            exists = age in models
            is_unchanged = exists and self._is_unchanged(models[age])
            flags.append([exists, is_unchanged])

        true_in_lane = torch.tensor(flags, dtype=torch.int32, device="cpu")
        self._allreduce([true_in_lane], allreduce_options(dist.ReduceOp.MIN))
        false_in_lane = [not flag for flag in true_in_lane.flatten().tolist()]
        false_on_any_rank = self._replicas.ranks.allreduce_max(*false_in_lane)
        is_dropped = false_on_any_rank[::2]
        has_changed = false_on_any_rank[1::2]
        return {age: model for age, model in models.items() if has_changed[age] and not is_dropped[age]}

    def _is_unchanged(self, model: torch.nn.Module) -> bool:
        """Return whether this model is still what all replicas have in common."""
        for parameter in model.parameters():
            if parameter not in self._outer_state:
                return False
            global_value, _ = self._outer_state[parameter]
            if not torch.equal(
                view_as_bits(global_value.to(parameter.device)), view_as_bits(local_shard(parameter).detach())
            ):
                return False
        return True

    def _allreduce(
        self,
        tensors: Sequence[torch.Tensor],
        options: dist.AllreduceOptions,
        scale: Callable[[int], float] = no_scaling,
    ) -> None:
        for tensor in tensors:
            self._reductions.start(
                Reduction(tensor=tensor, restore=make_restore_fn(tensor), options=options, scale=scale)
            )
        self._reductions.finish()

    def _outer_step(self, parameters: Iterable[torch.Tensor]) -> None:
        """Step with Nesterov's momentum from the last common parameters towards the mean, which the parameters have. A
        model begins with its first mean: what it had before may not have been the same on all ranks."""
        for parameter in parameters:
            mean = local_shard(parameter)
            if parameter not in self._outer_state:
                self._outer_state[parameter] = mean.to("cpu", copy=True), torch.zeros_like(mean, device="cpu")
                continue

            host_state = self._outer_state[parameter]
            global_value, momentum = (tensor.to(mean.device) for tensor in host_state)
            # A mask such as -inf in a bias takes no outer step: the difference of two infinities is NaN.
            is_finite = global_value.isfinite() & mean.isfinite()
            global_value.copy_(torch.where(is_finite, global_value, mean))
            pseudo_gradient = torch.where(is_finite, global_value - mean, 0)
            momentum.mul_(OUTER_MOMENTUM).add_(pseudo_gradient)
            global_value.sub_(pseudo_gradient.add_(momentum, alpha=OUTER_MOMENTUM), alpha=OUTER_LR)
            mean.copy_(global_value)

            for host_tensor, updated in zip(host_state, (global_value, momentum), strict=True):
                host_tensor.copy_(updated)  # nothing to do on the CPU


def _unique_tensors(kind: str, models: Mapping[int, torch.nn.Module]) -> dict[str, torch.Tensor]:
    """Return the parameters or buffers by their place. Each has only its first one."""
    tensors = {}
    seen_ids = set()
    for number, model in models.items():
        for index, tensor in enumerate(getattr(model, kind)()):
            if id(tensor) not in seen_ids:
                seen_ids.add(id(tensor))
                tensors[f"{number}.{index}"] = tensor
    return tensors
