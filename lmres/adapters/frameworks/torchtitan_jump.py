"""Let TorchTitan's trainer jump to its position (``resume/jump.py``), with proof that its data loader gets there.

A loader's ``state_dict`` may be incomplete: a buffer for shuffling is lost, or a generator begins again. So a position
comes with digests of the batches that followed it. A forked copy of the new process loads the state and must get the
same batches. It works while the trainer makes its first steps. The trainer's own loader is changed only after that, so
a doubt leaves it as it was.
"""

from __future__ import annotations

import contextlib
import functools
import gc
import multiprocessing
import os
import pickle
import signal
import stat
import sys
import weakref
from collections import deque
from collections.abc import Iterator
from types import FrameType
from typing import Any

import torch

from lmres.adapters.resume.jump import LoopJump, Places, is_first_loop
from lmres.adapters.resume.variables.attributes import variables_of
from lmres.adapters.resume.variables.changes import Survey
from lmres.adapters.spi.engine import Loop
from lmres.adapters.spi.fit import Fit

COMPARED_BATCHES = 16
TRIAL_S = 30
"""The time that the forked copy has. It may hang, like any fork of a process with threads."""
_OTHER_BATCHES = 3
_GENERATORS = ("batch_generator", "microbatch_generator")  # 0.3, 0.4
_OF_METRICS = ("ntokens_since_last_log", "data_loading_times", "step_last_log")
_MOVING = (
    *("step", "num_completed_steps", "dataloader", "checkpointer", "profiler", "metrics_processor"),
    *("device_memory_monitor", "sdc_replayer", "loss", "loss_metrics", "_global_routing_token_counts"),
)
"""Attributes of the trainer that are in the position, that each step sets, or that do not affect the training."""


class TorchTitanJump(LoopJump):
    """Also stands between the trainer and its data loader."""

    packages = ("torchtitan",)
    every_steps = 64  # a repeated step takes several times longer than in other frameworks
    follows_checkpoint = True

    def __init__(self, engine: Loop, trainer: Any, untested: str) -> None:
        self._trainer, self._loader = trainer, trainer.dataloader
        self._counter = getattr(trainer, "engine", trainer)  # since 0.4
        parts = torch.nn.ModuleList(self._counter.model_parts)
        super().__init__(engine, parts, torch.distributed.get_world_size(), untested)
        self._batches: Iterator[Any] = iter(())
        self._digests: list[str] | None = None  # of the batches after the newest position
        self._expected: deque[str] = deque()
        self._trial: Any = None

    def __iter__(self) -> TorchTitanJump:
        self._batches = iter(self._loader)
        return self

    def __next__(self) -> Any:
        batch = next(self._batches)
        if self._expected and self._expected.popleft() != self._tried(lambda: _digest(batch)):
            self._expected.clear()
            if self.engine.checkpointer is not None:
                self.engine.checkpointer.note_difference("the data loader gives other batches after the jump")
        digests = self._digests
        if digests is not None and len(digests) <= COMPARED_BATCHES:
            digests += self._tried(lambda: _evidence_of(batch, self._loader, is_first=not digests)) or [""]
        return batch

    def problem(self) -> str:
        if self._trainer.dataloader is not self._loader:
            return "the program has replaced its data loader"
        return ""

    def watched(self) -> dict[str, Any]:
        modes = repr([module.training for module in self._model.modules()])
        return {"the trainer": self._trainer, "the training mode": modes}

    def _places(self) -> Places:
        """A subclass may have added counters to the trainer's state."""
        counter, metrics = self._counter, self._trainer.metrics_processor
        return [
            (counter, [name for name in counter.state_dict() if name in vars(counter)]),
            (metrics, [name for name in _OF_METRICS if name in vars(metrics)]),
        ]

    def moving_parts(self) -> Places:
        validator = getattr(self._trainer, "validator", None)
        return [*self._places(), *((each, _MOVING) for each in (self._trainer, self._counter, validator))]

    def _step_of_trainer(self) -> int:
        return int(self._counter.state_dict()["step"])

    def position(self) -> Any:
        state = self._loader.state_dict()
        return {
            "lead": self._step_of_trainer() - self.engine.steps,
            "trainer": self._counter.state_dict(),
            "values": [{name: getattr(owner, name) for name in names} for owner, names in self._places()],
            # The loader would unpickle these without any check, so they are kept open.
            "pickled": {name: pickle.loads(part) for name, part in state.items() if isinstance(part, bytes)},
            "loader": {name: part for name, part in state.items() if not isinstance(part, bytes)},
        }

    def evidence(self) -> Any:
        self._digests = []
        return self._digests

    def begin_trial(self) -> None:
        """Let a forked copy try the stored position. Call it before the loader has begun."""
        stored = self.stored() if self.engine.resume_step and not self._untested else None
        if stored is not None and stored[1] and stored[0]["trainer"]["step"] > self._step_of_trainer():
            trial = multiprocessing.get_context("fork").Process(target=_try, args=(self._loader, *stored))
            # Without memory for a fork, or in a daemonic process, the loop cannot jump. ``objection`` says so.
            with self.engine.ours, contextlib.suppress(OSError, AssertionError):
                trial.start()
                self._trial = trial

    def _end_trial(self, wait_s: float) -> int | None:
        trial, self._trial = self._trial, None
        if trial is None:
            return None
        with self.engine.ours:
            trial.join(wait_s)
            trial.kill()
            trial.join()
        return int(trial.exitcode)

    def objection(self, position: Any, evidence: Any) -> str:
        if position["lead"] != self._step_of_trainer() - self.engine.steps:
            return "the trainer has begun at another step"
        code = self._end_trial(TRIAL_S)
        if code == _OTHER_BATCHES:
            return "the state_dict of the data loader is incomplete: it does not continue as before the restart"
        if code != 0:
            return f"a copy of the process could not load the data loader's state in {TRIAL_S} s (exit code {code})"
        self._after_jump = evidence[1:]
        return ""

    def before_step(self, loop: FrameType) -> None:
        """``loop``: the running function that makes the steps."""
        wanted = self.between_steps()
        if self.engine.phase == "live":
            self._end_trial(0)
        if wanted is None:
            return
        profiler = getattr(self._counter, "profiler", None) or variables_of(loop).get("profiler")
        for name in ("torch_profiler", "memory_profiler"):  # they name their files by their own count
            if (each := getattr(profiler, name, None)) is not None:
                each.step_num += wanted["trainer"]["step"] - self._step_of_trainer()
        with self.moving():
            self._counter.load_state_dict(wanted["trainer"])
            for (owner, _), values in zip(self._places(), wanted["values"], strict=True):
                owner.__dict__.update(values)
            self._batches = iter(())  # its workers end first
            with self.engine.ours:
                self._batches = _continued(self._loader, wanted)
        self._expected.extend(self._after_jump)


def _digest(batch: Any) -> str:
    return Survey(is_deep=True).digest(batch)


def _evidence_of(batch: Any, loader: Any, *, is_first: bool) -> list[str]:
    """Return the digest of a batch. Before the first comes that of a dataset of the program, because what its state
    lacks may show only in much later batches. TorchTitan's own datasets keep counters that they do not need."""
    if not is_first:
        return [_digest(batch)]
    dataset = getattr(loader, "dataset", None)
    is_known = type(dataset).__module__.startswith("torchtitan.")
    return [Survey(is_deep=False).digest(None if is_known else dataset), _digest(batch)]


def _continued(loader: Any, position: Any) -> Iterator[Any]:
    plain = {name: part for name, part in position["loader"].items() if not isinstance(part, bytes)}
    loader.load_state_dict(plain | {name: pickle.dumps(part) for name, part in position["pickled"].items()})
    batches: Iterator[Any] = iter(loader)
    return batches


def _try(loader: Any, position: Any, evidence: list[str]) -> None:
    """Run in the forked copy. It must touch no device, and nothing that the trainer's process has open."""
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.alarm(TRIAL_S)
    gc.freeze()
    _detach_files()
    torch.set_num_threads(1)
    _kept = dict(vars(loader))  # an iterator that is dropped would end the workers of the trainer's process
    if "pin_memory" in _kept:
        loader.pin_memory = False
    batches, found = _continued(loader, position), list[str]()
    while len(found) < len(evidence):
        found += _evidence_of(next(batches), loader, is_first=not found)
    for worker in multiprocessing.active_children():
        worker.terminate()
    os._exit(0 if found == evidence else _OTHER_BATCHES)  # a loader's threads need not end


def _detach_files() -> None:
    """Give each open file an offset of its own, for reading only. Connections and the output are cut off."""
    nothing = os.open(os.devnull, os.O_RDWR)
    for number in map(int, os.listdir("/proc/self/fd")):  # noqa: PTH208
        try:
            mode = os.fstat(number).st_mode
        except OSError:  # the descriptor of the listing itself
            continue
        if stat.S_ISSOCK(mode) or number in (1, 2):
            os.dup2(nothing, number)
        elif stat.S_ISREG(mode):
            own = os.open(f"/proc/self/fd/{number}", os.O_RDONLY)
            os.lseek(own, os.lseek(number, 0, os.SEEK_CUR), os.SEEK_SET)
            os.dup2(own, number)
            os.close(own)


def let_jump(engine: Loop, fit: Fit, kind: Any, *, untested: str = "") -> None:
    """Patch ``kind``, the class of the trainer. ``untested``: see ``LoopJump``."""
    name = next((each for each in _GENERATORS if hasattr(kind, each)), _GENERATORS[-1])
    generate, should_continue = getattr(kind, name), kind.should_continue_training
    jumps = weakref.WeakValueDictionary[int, TorchTitanJump]()  # the generator of the batches keeps each

    @functools.wraps(generate)
    def generator(self: Any, data_iterable: Any, *args: Any, **kwargs: Any) -> Any:
        with fit.tried("jump"):
            is_usual = getattr(type(self), name) is generator and data_iterable is self.dataloader
            # The stages of a pipeline need not begin to skip in the same step, where the ranks agree on the jump.
            if is_usual and is_first_loop(engine) and self.config.parallelism.pipeline_parallel_degree == 1:
                jump = TorchTitanJump(engine, self, untested)
                jump.begin_trial()
                data_iterable = jumps[id(self)] = jump
        return generate(self, data_iterable, *args, **kwargs)

    @functools.wraps(should_continue)
    def should_continue_training(self: Any, *args: Any, **kwargs: Any) -> Any:
        if (jump := jumps.get(id(self))) is not None:
            jump.before_step(sys._getframe(1))
        return should_continue(self, *args, **kwargs)

    setattr(kind, name, generator)
    kind.should_continue_training = should_continue_training
