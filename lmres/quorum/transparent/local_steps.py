"""LocalSGD and DiLoCo for unchanged programs, as selected by ``quorum.algorithm``.

Each replica trains independently: DDP's all-reduce behaves as if all replicas had the local gradients. Every
``sync_every`` steps, the replicas synchronize their parameters at the step boundary. LocalSGD takes the mean. DiLoCo
applies an outer optimizer, with its authors' settings, to the mean change since the last synchronization; only a
model's first synchronization takes the plain mean. The replicas differ in between, so new replicas join only at these
boundaries. When the training loop ends between two of them, the replicas take the plain mean of their parameters.

Sources: LocalSGD, arXiv 1805.09767. DiLoCo, arXiv 2311.08105.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.weak import WeakTensorKeyDictionary

from lmres.adapters.capture.tensors import view_as_bits
from lmres.autoresume.replica.engine import ReplicaEngine
from lmres.quorum.collectives.gloo import allreduce_options
from lmres.quorum.collectives.gradients import sync_replicated_dtensors
from lmres.quorum.collectives.reductions import Reduction, ReductionBatch, local_shard, no_scaling
from lmres.quorum.collectives.replicas import QuorumSession

OUTER_LR = 0.7
OUTER_MOMENTUM = 0.9
MAX_MODELS = 32
"""Only this many of the program's newest models are averaged."""
OUTER_STATE_KEY = "lmres.outer"
"""The key of DiLoCo's outer state in a snapshot."""


class ModelAverager:
    """Periodically averages the program's models across replicas, with LocalSGD or DiLoCo.

    Its ``state_dict`` is DiLoCo's outer state: the last synchronized parameters and the outer momentum.
    """

    def __init__(self, engine: ReplicaEngine, replicas: QuorumSession, *, is_diloco: bool) -> None:
        self._engine = engine
        self._replicas = replicas
        self._reductions = ReductionBatch(replicas, replicas.new_tracker())
        self._is_diloco = is_diloco
        self._outer_state = WeakTensorKeyDictionary()
        """Each parameter's last synchronized value and outer momentum, kept on the host to save GPU memory."""
        self._averaged_ages: tuple[int, ...] = ()
        self._averaged_step = 0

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
        """Return the models that the last synchronization averaged."""
        return [model for age, model in self._models_by_age().items() if age in self._averaged_ages]

    def on_step_boundary(self, step: int) -> None:
        """Synchronize parameters and floating-point buffers if ``step`` is a positive multiple of ``sync_every``."""
        if step and step % self._replicas.config.sync_every == 0:
            self._synchronize(step)

    def on_loop_exit(self) -> None:
        """Average the models at the end of training, so that the program continues with the same ones on all ranks."""
        if self._engine.steps != self._averaged_step:
            self._synchronize(self._engine.steps)

    def on_exchange(self) -> None:
        """Refuse an optimizer that exchanges its updates between replicas, whose gradients are not the same here."""
        if self._engine.is_updating:
            self._engine.refuse(
                "the optimizer divides its work among the replicas, as ZeRO does, but with quorum.algorithm: local_sgd"
                " or diloco each replica must update its own model. Use an optimizer that is not sharded across"
                " replicas, or mode: restart"
            )

    def _synchronize(self, step: int) -> None:
        self._averaged_step = step
        models = self._find_changed_models()
        self._averaged_ages = tuple(models)
        parameters = list(_unique_tensors("parameters", models).values())
        buffers = [buffer for buffer in _unique_tensors("buffers", models).values() if buffer.is_floating_point()]
        shards = [local_shard(tensor) for tensor in (*parameters, *buffers)]
        self._allreduce(shards, dist.AllreduceOptions(), scale=lambda num_replicas: 1 / num_replicas)

        if self._replicas.ranks.size > 1:  # a dying replica may be included in one lane's mean but not in another's
            self._sync_within_replica(models)
        if self._is_diloco and step % self._replicas.config.sync_every == 0:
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
        """Return the models that the program has used, keyed by age, where 0 is the newest.

        Counting from the newest gives a model the same key on all ranks, even if one rank called an additional model
        earlier, for example to print a summary.
        """
        roots = self._engine.roots
        models = {
            roots.count - number: root for number, _, root in roots.entries() if isinstance(root, torch.nn.Module)
        }
        return {age: models[age] for age in sorted(models) if age < MAX_MODELS}

    def _find_changed_models(self) -> dict[int, torch.nn.Module]:
        """Return the models that exist on all ranks and may have changed since the last synchronization, by age.

        This takes a collective, because a discarded model is garbage-collected at a different time on each rank.
        """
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
        """Return whether the outer state shows that no parameter has changed since the last synchronization."""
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
            self._reductions.start(Reduction(tensor=tensor, options=options, scale=scale))
        self._reductions.finish()

    def _outer_step(self, parameters: Iterable[torch.Tensor]) -> None:
        """Apply DiLoCo's outer optimizer, SGD with Nesterov momentum, to parameters that hold the replicas' mean.

        The step starts at the last synchronized values. The first mean of a parameter only initializes its outer state,
        because its earlier values may have differed between ranks.
        """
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
                host_tensor.copy_(updated)  # a no-op for CPU parameters


def _unique_tensors(kind: str, models: Mapping[int, torch.nn.Module]) -> dict[str, torch.Tensor]:
    """Return the tensors of the models, keyed by model number and index. A shared tensor has only its first key.

    Args:
        kind: Either ``parameters`` or ``buffers``.
        models: The models, by number.
    """
    tensors = {}
    seen_ids = set()
    for number, model in models.items():
        for index, tensor in enumerate(getattr(model, kind)()):
            if id(tensor) not in seen_ids:
                seen_ids.add(id(tensor))
                tensors[f"{number}.{index}"] = tensor
    return tensors
