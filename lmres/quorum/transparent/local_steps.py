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
from lmres.quorum.collectives.reductions import Reduction, Reductions, local_part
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
        return {place: list(self._outer[each]) for place, each in parameters.items() if each in self._outer}

    def load_state_dict(self, state: dict[str, list[torch.Tensor]]) -> None:
        for place, parameter in _tensors("parameters", self._models()).items():
            if place in state:
                self._outer[parameter] = tuple(state[place])

    def averaged(self) -> list[torch.nn.Module]:
        """Return the models that were averaged at this boundary."""
        return [model for age, model in self._models().items() if age in self._ages]

    def at_boundary(self, step: int) -> None:
        """Average if it is time to. ``step`` steps are over."""
        if not step or step % self._replicas.rules.enters_every:
            return
        models = self._trained()
        self._ages = tuple(models)
        parameters = list(_tensors("parameters", models).values())
        buffers = [each for each in _tensors("buffers", models).values() if each.is_floating_point()]
        tensors = [local_part(each) for each in (*parameters, *buffers)]
        self._reduce(tensors, dist.AllreduceOptions(), scale=lambda living: 1 / living)
        if self._replicas.ranks.size > 1:  # a replica that has died may be in the mean of one rank, and not of another
            modules = (part for model in models.values() for part in model.modules())
            copies = dict(enumerate(part for part in modules if isinstance(part, DistributedDataParallel)))
            calls = (([local_part(each)], dist.BroadcastOptions()) for each in _tensors("parameters", copies).values())
            self._replicas.ranks.run("broadcast", *calls)  # from rank 0
            equalize_copies(each for model in models.values() for each in model.parameters())
        if self._is_diloco:
            self._move(parameters)

    def _models(self) -> dict[int, torch.nn.Module]:
        """Return the models that the program has used, by their age: 0 for the newest. So a model has the same number
        on all ranks, also if one of them has called another one before, for example to print a summary."""
        roots = self._engine.roots
        models = {roots.count - n: root for n, _, root in roots.all() if isinstance(root, torch.nn.Module)}
        return {age: models[age] for age in sorted(models) if age < MAX_MODELS}

    def _trained(self) -> dict[int, torch.nn.Module]:
        """Return the models that have changed since the last average. All ranks agree on them, because Python frees a
        model that the program has dropped at another time on each rank."""
        models = self._models()
        notes = [[age in models, age in models and self._is_common(models[age])] for age in range(MAX_MODELS)]
        agreed = torch.tensor(notes, dtype=torch.int32, device="cpu")
        self._reduce([agreed], reducing(dist.ReduceOp.MIN))
        denied = self._replicas.ranks.max_of(*(not note for note in agreed.flatten().tolist()))
        is_dropped = denied[::2]
        has_changed = denied[1::2]
        return {age: model for age, model in models.items() if has_changed[age] and not is_dropped[age]}

    def _is_common(self, model: torch.nn.Module) -> bool:
        """Return whether this model is still what all replicas have in common."""
        return all(
            p in self._outer and torch.equal(bits(self._outer[p][0].to(p.device)), bits(local_part(p).detach()))
            for p in model.parameters()
        )

    def _reduce(
        self,
        tensors: Sequence[torch.Tensor],
        options: dist.AllreduceOptions,
        scale: Callable[[int], float] = lambda living: 1.0,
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
            kept = self._outer[parameter]
            common, momentum = (each.to(mean.device) for each in kept)
            # A mask such as -inf in a bias takes no outer step: the difference of two infinities is NaN.
            is_finite = common.isfinite() & mean.isfinite()
            common.copy_(torch.where(is_finite, common, mean))
            gradient = torch.where(is_finite, common - mean, 0)
            momentum.mul_(OUTER_MOMENTUM).add_(gradient)
            common.sub_(gradient.add_(momentum, alpha=OUTER_MOMENTUM), alpha=OUTER_RATE)
            mean.copy_(common)
            for place, moved in zip(kept, (common, momentum), strict=True):
                place.copy_(moved)  # nothing to do on the CPU


def _tensors(kind: str, models: Mapping[int, torch.nn.Module]) -> dict[str, torch.Tensor]:
    """Return the parameters or buffers by their place. Each has only its first one."""
    places = {f"{n}.{i}": each for n, model in models.items() for i, each in enumerate(getattr(model, kind)())}
    first = {id(each): place for place, each in reversed(places.items())}
    return {place: each for place, each in places.items() if first[id(each)] == place}
