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

from lmres.adapters.capture.tensors import bits
from lmres.adapters.replica.engine import ReplicaEngine
from lmres.quorum.collectives.device import restorer
from lmres.quorum.collectives.gloo import reducing
from lmres.quorum.collectives.gradients import equalize_copies
from lmres.quorum.collectives.reductions import Reduction, Reductions, local_part, no_scaling
from lmres.quorum.collectives.replicas import Replicas

OUTER_RATE = 0.7
OUTER_MOMENTUM = 0.9
MAX_MODELS = 32
"""Older ones are not averaged any more."""
STATE = "lmres.outer"
"""The name of DiLoCo's state in that of the program."""


class LocalSteps:
    """Averages the models of a program. DiLoCo's own state is the last common parameters and the outer momentum."""

    def __init__(self, engine: ReplicaEngine, replicas: Replicas, *, is_diloco: bool) -> None:
        self._engine = engine
        self._replicas = replicas
        self._reductions = Reductions(replicas, replicas.new_group())
        self._is_diloco = is_diloco
        self._outer = WeakTensorKeyDictionary()
        """For each parameter its last common value, and its momentum. They are on the host: a GPU may have no room."""
        self._ages: tuple[int, ...] = ()

    def state_dict(self) -> dict[str, list[torch.Tensor]]:
        parameters = _tensors("parameters", self._models())
        return {key: list(self._outer[parameter]) for key, parameter in parameters.items() if parameter in self._outer}

    def load_state_dict(self, state: dict[str, list[torch.Tensor]]) -> None:
        for key, parameter in _tensors("parameters", self._models()).items():
            if key in state:
                self._outer[parameter] = tuple(state[key])

    def averaged(self) -> list[torch.nn.Module]:
        """Return the models that were averaged at this boundary."""
        return [model for age, model in self._models().items() if age in self._ages]

    def at_boundary(self, step: int) -> None:
        """Average if it is time to. ``step`` steps are over."""
        if step == 0 or step % self._replicas.rules.enters_every != 0:
            return

        models = self._trained()
        self._ages = tuple(models)
        parameters = list(_tensors("parameters", models).values())
        buffers = [buffer for buffer in _tensors("buffers", models).values() if buffer.is_floating_point()]
        shards = [local_part(tensor) for tensor in (*parameters, *buffers)]
        self._reduce(shards, dist.AllreduceOptions(), scale=lambda num_replicas: 1 / num_replicas)

        if self._replicas.ranks.size > 1:  # a replica that has died may be in the mean of one rank, and not of another
            self._sync_within_replica(models)
        if self._is_diloco:
            self._move(parameters)

    def _sync_within_replica(self, models: Mapping[int, torch.nn.Module]) -> None:
        """Make the parameters that several ranks of this replica hold identical on these ranks."""
        modules = (module for model in models.values() for module in model.modules())
        ddp_modules = [module for module in modules if isinstance(module, DistributedDataParallel)]
        ddp_parameters = _tensors("parameters", dict(enumerate(ddp_modules))).values()
        calls = (([local_part(parameter)], dist.BroadcastOptions()) for parameter in ddp_parameters)
        self._replicas.ranks.run("broadcast", *calls)  # from rank 0
        equalize_copies(parameter for model in models.values() for parameter in model.parameters())

    def _models(self) -> dict[int, torch.nn.Module]:
        """Return the models that the program has used, by their age: 0 for the newest. So a model has the same number
        on all ranks, also if one of them has called another one before, for example to print a summary."""
        roots = self._engine.roots
        models = {roots.count - number: root for number, _, root in roots.all() if isinstance(root, torch.nn.Module)}
        return {age: models[age] for age in sorted(models) if age < MAX_MODELS}

    def _trained(self) -> dict[int, torch.nn.Module]:
        """Return the models that have changed since the last average. All ranks agree on them, because Python frees a
        model that the program has dropped at another time on each rank."""
        models = self._models()
        flags = []
        for age in range(MAX_MODELS):
            exists = age in models
            is_unchanged = exists and self._is_common(models[age])
            flags.append([exists, is_unchanged])

        true_in_lane = torch.tensor(flags, dtype=torch.int32, device="cpu")
        self._reduce([true_in_lane], reducing(dist.ReduceOp.MIN))
        false_in_lane = [not flag for flag in true_in_lane.flatten().tolist()]
        false_on_any_rank = self._replicas.ranks.max_of(*false_in_lane)
        is_dropped = false_on_any_rank[::2]
        has_changed = false_on_any_rank[1::2]
        return {age: model for age, model in models.items() if has_changed[age] and not is_dropped[age]}

    def _is_common(self, model: torch.nn.Module) -> bool:
        """Return whether this model is still what all replicas have in common."""
        for parameter in model.parameters():
            if parameter not in self._outer:
                return False
            global_value, _ = self._outer[parameter]
            if not torch.equal(bits(global_value.to(parameter.device)), bits(local_part(parameter).detach())):
                return False
        return True

    def _reduce(
        self,
        tensors: Sequence[torch.Tensor],
        options: dist.AllreduceOptions,
        scale: Callable[[int], float] = no_scaling,
    ) -> None:
        for tensor in tensors:
            self._reductions.start(Reduction(tensor=tensor, restore=restorer(tensor), options=options, scale=scale))
        self._reductions.finish()

    def _move(self, parameters: Iterable[torch.Tensor]) -> None:
        """Step with Nesterov's momentum from the last common parameters towards the mean, which the parameters have. A
        model begins with its first mean: what it had before may not have been the same on all ranks."""
        for parameter in parameters:
            mean = local_part(parameter)
            if parameter not in self._outer:
                self._outer[parameter] = mean.to("cpu", copy=True), torch.zeros_like(mean, device="cpu")
                continue

            host_state = self._outer[parameter]
            global_value, momentum = (tensor.to(mean.device) for tensor in host_state)
            # A mask such as -inf in a bias takes no outer step: the difference of two infinities is NaN.
            is_finite = global_value.isfinite() & mean.isfinite()
            global_value.copy_(torch.where(is_finite, global_value, mean))
            pseudo_gradient = torch.where(is_finite, global_value - mean, 0)
            momentum.mul_(OUTER_MOMENTUM).add_(pseudo_gradient)
            global_value.sub_(pseudo_gradient.add_(momentum, alpha=OUTER_MOMENTUM), alpha=OUTER_RATE)
            mean.copy_(global_value)

            for host_tensor, updated in zip(host_state, (global_value, momentum), strict=True):
                host_tensor.copy_(updated)  # nothing to do on the CPU


def _tensors(kind: str, models: Mapping[int, torch.nn.Module]) -> dict[str, torch.Tensor]:
    """Return the parameters or buffers by their place. Each has only its first one."""
    tensors = {}
    seen_ids = set()
    for number, model in models.items():
        for index, tensor in enumerate(getattr(model, kind)()):
            if id(tensor) not in seen_ids:
                seen_ids.add(id(tensor))
                tensors[f"{number}.{index}"] = tensor
    return tensors
