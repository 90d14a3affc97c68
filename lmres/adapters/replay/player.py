"""Compute one part of the model again at a regular interval, and report a digest of the result.

Rules:

1. It runs at a step boundary, on the program's own modules, parameters and modes. The inputs are generated from the
   step and the part's name, so all replicas compute the same and none needs another's data.
2. Nothing is left behind. A copy of the part is computed, which only shares the memory of the parameters (``copies``),
   and random generators are restored. Gradients are returned by ``torch.autograd.grad``, so none accumulate.
3. Each part is computed twice, to tell a single wrong result from a permanent fault. A part whose results keep
   differing, such as one that counts its calls and computes with the count, is no longer covered.
4. The inputs have the largest shapes seen, with a small batch if the part accepts it. So ranks with different batches
   compute the same, and it costs less.
5. A part that fails is skipped and reported. The program never sees the error.

A hook on the module records its inputs in the step before its turn. In the first step after a worker start, all modules
have such hooks.
"""

from __future__ import annotations

import contextlib
import warnings
from collections.abc import Callable, Iterator
from typing import Any

import torch
import xxhash
from torch.utils import _pytree as pytree

from lmres.adapters.capture.rng import kept_rng
from lmres.adapters.capture.tensors import as_bytes
from lmres.adapters.replay import machine
from lmres.adapters.replay.parts import Like, Parts, ReplayPart, device_of, embedding_size
from lmres.adapters.runtime.interrupts import pass_on
from lmres.adapters.spi.copies import ReplayGuard
from lmres.system.torch_names import describe

LARGEST_BATCH = 8
MAX_REASONS = 3

Tell = Callable[..., None]


class Player:
    """Replay the parts in turn. ``tell`` gets the keywords of ``WorkerVault.replayed``. ``covered`` is called with the
    number of covered modules, the number of all modules, and why the rest is not covered."""

    def __init__(
        self, every: int, *, tell: Tell, covered: Callable[[int, int, str], None], learns: bool = True
    ) -> None:
        """``learns``: first compute each part once, one per step, to learn which ranks compute the same."""
        self.every = every
        """Steps between two replays. It may change, but on all ranks at the same step."""
        self._learns = learns
        self._tell = tell
        self._covered = covered
        self._parts: Parts | None = None
        self._turn: list[ReplayPart] | None = None
        self._learns_from = 0
        self._hooks: list[Any] = []

    def forget(self) -> None:
        """Find the parts again, because the program has other models now."""
        self.end_looking()
        self._parts = self._turn = None

    @property
    def is_looking(self) -> bool:
        return bool(self._hooks)

    def is_due(self, step: int) -> bool:
        """Return whether there is anything to do at this boundary."""
        return self._turn is None or self._index(step) is not None or self._index(step + 1) is not None

    def end_looking(self) -> None:
        """Remove the hooks after the step whose inputs they recorded."""
        for hook in self._hooks:
            hook.remove()
        self._hooks.clear()

    def at_boundary(self, step: int, roots: list[Any], arguments: tuple[Any, Any]) -> None:
        """Run the work of this boundary. ``arguments``: those of the forward that begins now."""
        if self._parts is None:
            self._parts = Parts.of(roots)
            self._record_inputs(self._parts.all, arguments)
            return
        if self._turn is None:
            self._turn = self._parts.covered
            problems = [f"{part.name}: {part.problem or 'it was not called'}" for part in self._parts.all]
            problems = [text for text, part in zip(problems, self._parts.all, strict=True) if part not in self._turn]
            more = f"; and {len(problems) - MAX_REASONS} more" if len(problems) > MAX_REASONS else ""
            self._covered(len(self._turn), len(self._parts.all), "; ".join(problems[:MAX_REASONS]) + more)
            self._learns_from = step
        if not self._turn:
            return
        index = self._index(step)
        if index is not None:
            self._play(step, index)
        following = self._index(step + 1)
        if following is not None:
            self._record_inputs([self._turn[following]], arguments)

    def _index(self, step: int) -> int | None:
        """Return the index of the part that is computed at this boundary, or None."""
        if not self._turn:
            return None
        if self._learns and step - self._learns_from < len(self._turn):
            return step - self._learns_from
        return step // self.every % len(self._turn) if step % self.every == 0 else None

    def _record_inputs(self, parts: list[ReplayPart], arguments: tuple[Any, Any]) -> None:
        """Record the inputs of these parts in the step that begins now."""
        assert self._parts is not None
        self._parts.batch = max(self._parts.batch, _batch(arguments))
        for part in parts:
            if not part.problem:
                self._hooks.append(_record_next(self._parts, part))

    def _play(self, step: int, index: int) -> None:
        assert self._turn is not None
        part = self._turn[index]
        description, digest, steady = "", "", True
        if not part.problem:
            description, digest, steady = self._guarded(part, step)
        self._tell(step=step, part=index, parts=len(self._turn), what=description, digest=digest, steady=steady)

    def _guarded(self, part: ReplayPart, step: int) -> tuple[str, str, bool]:
        """Compute the part. If it fails, it is no longer covered."""
        result = "", "", True
        try:
            part.problem = part.problem_now()
            module = None if part.problem else part.to_compute()
            if module is not None:
                with kept_rng(), ReplayGuard(module), _exact():
                    result = self._compute(part, module, step)
        except Exception as error:  # the program's module failed on our inputs; the program must not see this
            pass_on(error)
            part.problem = f"the replay failed: {describe(error):.300}"
        if part.problem and self._turn is not None and self._parts is not None:
            left = len([p for p in self._turn if not p.problem])
            self._covered(left, len(self._parts.all), f"{part.name}: {part.problem}")
        return result

    def _compute(self, part: ReplayPart, module: Any, step: int) -> tuple[str, str, bool]:
        """Return what was computed, the digest of the result, and whether the first two results agreed."""
        assert part.seen is not None and self._parts is not None
        leaves, tree, _ = part.seen
        batch = self._parts.batch
        small = [_with_batch(leaf, batch, _smaller(batch)) for leaf in leaves]
        used, first = small, ""
        try:
            first = self._once(part, module, small, tree, step)
        except Exception as error:
            pass_on(error)
            if small == leaves:
                raise
            used, first = leaves, self._once(part, module, leaves, tree, step)
        results = [first, self._once(part, module, used, tree, step)]
        steady = results[0] == results[1]
        if not steady:
            results += [self._once(part, module, used, tree, step) for _ in range(2)]
            if results[2] != results[3] or results[2] not in results[:2]:
                part.problem = "repeated computations give different results"
                return "", "", True
        return self._what(part, module, used), results[-1], steady

    def _what(self, part: ReplayPart, module: Any, leaves: list[Any]) -> str:
        """Describe the computation. Only ranks with the same description are compared."""
        shapes = ", ".join(_shape(leaf) for leaf in leaves if isinstance(leaf, Like))
        enabled, dtype = part.cast
        buffers = _digest(list(_relevant_buffers(module)))
        plain = [leaf for leaf in leaves if not isinstance(leaf, Like)]
        rest = repr((plain, module.training, str(enabled and dtype), buffers, _own_values(module)))
        kind = xxhash.xxh3_64_hexdigest(f"{rest} {machine.kind()}".encode())
        return f"{part.name} ({type(module).__name__}) of {shapes or 'nothing'}|{kind}"

    def _once(self, part: ReplayPart, module: Any, leaves: list[Any], tree: Any, step: int) -> str:
        """Compute the part once and return a digest of its outputs and all gradients."""
        seed = int.from_bytes(xxhash.xxh3_64_digest(f"{step} {part.name}".encode())[:6], "little")
        torch.default_generator.manual_seed(seed)  # ``torch.manual_seed`` would queue a call for each device not in use
        if torch.cuda.is_initialized():
            torch.cuda.manual_seed_all(seed)
        generated = _Generated(seed, embedding_size(module))
        inputs = [generated.like(leaf) if isinstance(leaf, Like) else leaf for leaf in leaves]
        args, kwargs = pytree.tree_unflatten(inputs, tree)
        enabled, dtype = part.cast
        cast = torch.autocast(device_of(leaves), enabled=enabled, dtype=dtype, cache_enabled=False)
        # The program may be in a forward of ``torch.utils.checkpoint``, which counts the tensors that are saved.
        with torch.enable_grad(), cast, torch.autograd.graph.saved_tensors_hooks(_itself, _itself):
            result = module(*args, **kwargs)
        outputs = [leaf for leaf in pytree.tree_leaves(result) if torch.is_tensor(leaf)]
        differentiable = [leaf for leaf in outputs if leaf.requires_grad and leaf.is_floating_point()]
        wanted = [leaf for leaf in inputs if torch.is_tensor(leaf) and leaf.requires_grad]
        wanted += [parameter for parameter in module.parameters() if parameter.requires_grad]
        gradients: tuple[Any, ...] = ()
        if differentiable and wanted:
            likes = [Like(tuple(o.shape), o.dtype, o.device, False) for o in differentiable]
            weights = [generated.like(like, floating=True) for like in likes]
            gradients = torch.autograd.grad(differentiable, wanted, weights, allow_unused=True)
        return _digest([*outputs, *gradients])


def _itself(tensor: Any) -> Any:
    return tensor


def _record_next(parts: Parts, part: ReplayPart) -> Any:
    """Record the arguments of the module's next call. Return the handle of the hook that does it."""

    def record(module: Any, args: Any, kwargs: Any) -> None:
        with contextlib.suppress(Exception):
            handle.remove()
            parts.record(part, args, kwargs)

    handle = part.module.register_forward_pre_hook(record, with_kwargs=True)
    return handle


class _Generated:
    """Generates tensors from a seed, with one random generator per device. ``below``: the limit for integers."""

    def __init__(self, seed: int, below: int | None) -> None:
        self._seed = seed
        self._below = below or 1
        self._generators: dict[Any, Any] = {}

    def like(self, like: Like, *, floating: bool = False) -> Any:
        generator = self._generators.get(like.device)
        if generator is None:
            generator = self._generators[like.device] = torch.Generator(like.device)
            generator.manual_seed(self._seed)
        if not like.grad and not floating:
            return torch.randint(self._below, like.shape, generator=generator, device=like.device, dtype=like.dtype)
        wide = torch.float32 if like.dtype.itemsize == 1 else like.dtype
        tensor = torch.randn(like.shape, generator=generator, device=like.device, dtype=wide).to(like.dtype)
        return tensor.requires_grad_(like.grad)


@contextlib.contextmanager
def _exact() -> Iterator[None]:
    """Use deterministic kernels where they exist."""
    before = torch.are_deterministic_algorithms_enabled(), torch.is_deterministic_algorithms_warn_only_enabled()
    cudnn = torch.backends.cudnn
    flags = cudnn.benchmark, cudnn.deterministic
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            torch.use_deterministic_algorithms(True, warn_only=True)
            cudnn.benchmark, cudnn.deterministic = False, True
            yield
    finally:
        cudnn.benchmark, cudnn.deterministic = flags
        torch.use_deterministic_algorithms(before[0], warn_only=before[1])


def _digest(tensors: list[Any]) -> str:
    hasher = xxhash.xxh3_128()
    with torch.no_grad():
        for tensor in tensors:
            if tensor is None:
                hasher.update(b"none")
                continue
            hasher.update(as_bytes(tensor.detach().resolve_conj().resolve_neg().contiguous().cpu()) or b"empty")
    return hasher.hexdigest()


def _relevant_buffers(module: Any) -> Iterator[Any]:
    """Yield the buffers that affect the result. Ranks whose buffers differ are not compared. The running statistics of
    a normalization differ between ranks, but do not affect the result in training."""
    for each in module.modules():
        if not (each.training and isinstance(each, torch.nn.modules.batchnorm._NormBase)):
            yield from (buffer for buffer in each._buffers.values() if buffer is not None)


def _own_values(module: Any) -> list[Any]:
    """Return floating-point numbers, flags and tensors that the modules hold, also in lists and dictionaries. Ranks
    where these differ are not compared. Integers are ignored, because they may be ranks or sizes."""
    values: list[Any] = []
    for each in module.modules():
        for name in sorted(vars(each)):
            value = vars(each)[name]
            if name == "training" or (name.startswith("_") and not isinstance(value, float)):
                continue
            for leaf in pytree.tree_leaves(value):
                if isinstance(leaf, (bool, float)):
                    values.append((name, repr(leaf)))
                elif torch.is_tensor(leaf):
                    values.append((name, _digest([leaf])))
    return values


def _batch(arguments: tuple[Any, Any]) -> int:
    return next((len(leaf) for leaf in pytree.tree_leaves(arguments) if torch.is_tensor(leaf) and leaf.dim()), 0)


def _smaller(batch: int) -> int:
    """Return the largest power of two up to ``batch``, at most ``LARGEST_BATCH``."""
    return min(LARGEST_BATCH, 1 << max(0, batch.bit_length() - 1))


def _with_batch(leaf: Any, batch: int, small: int) -> Any:
    if isinstance(leaf, Like) and leaf.shape and leaf.shape[0] == batch:
        return Like((small, *leaf.shape[1:]), leaf.dtype, leaf.device, leaf.grad)
    return leaf


def _shape(like: Like) -> str:
    return "x".join(map(str, like.shape)) + f" {str(like.dtype).removeprefix('torch.')}"
