"""Shorten fast-forward: a framework's loop jumps to a position that was noted between two steps.

     steps 1 to 2 │ steps 3 .. F │ steps F+1 .. P │ steps P+1 .. K │ step K+1
     real         │ fast-forward │ left out       │ fast-forward   │ state restored, variables compared

The position is small, and is captured with the state. The rules:

1. A position is used only one step after it was noted. That step leaves the model's wrappers as a real one would.
2. No code of the program runs for the steps that are left out. So all that the program holds must be the same at F, at
   each note up to P, and before the jump (``variables.changes``). F is the first step, or the note after a change.
3. If the loop calls code of the program, the policy ``auto`` wants proof of that: an object that may hide a state, or a
   version of the framework that is not tested, prevents the jump.
4. Whole epochs are left out, so the order of an epoch must not depend on earlier ones (``loader_problem``).
5. All ranks jump to the same step, or none jumps. Everything is checked before anything is changed, so without a jump
   fast-forward simply goes on.
6. A new replica of ``mode: quorum`` jumps to its own position. It may *borrow* that of another replica if the framework
   finds each rank's data by itself, and the jump needs no proof: a proof holds for one rank only.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import stat
import sys
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from typing import Any, ClassVar

import torch

from lmres.adapters.capture import rng
from lmres.adapters.capture.program import without_code
from lmres.adapters.capture.restore import with_code
from lmres.adapters.resume.packing import History, pack, unpack
from lmres.adapters.resume.variables import frames
from lmres.adapters.resume.variables.changes import ObjectNumbers, Survey, foreign_hooks
from lmres.adapters.runtime.interrupts import pass_on
from lmres.adapters.runtime.log_output import say
from lmres.adapters.spi.engine import LOOP_POSITION, Loop, Memory

FIRST_STEPS = (8, 16, 32, 64, 128)
EVERY_STEPS = 256
"""The position is noted after the first steps above, and then at this interval. A note takes milliseconds."""
MAX_BYTES = 4 << 20
MAX_HISTORY = 300_000
"""Entries of a framework's logs. Each capture copies them. Their count is the same on all ranks and their packed size
is not, so the count decides which position is the last one."""
_PROBLEM = "why the framework's loop cannot jump"
_ANYWAY = "Set workers.resume: framework to jump all the same"
_SAMPLERS = {
    "torch": ("SequentialSampler", "RandomSampler", "DistributedSampler", "BatchSampler"),
    "accelerate": ("SeedableRandomSampler", "BatchSamplerShard"),
}

Places = list[tuple[Any, Collection[str]]]
"""Objects, each with names of its attributes."""


class LoopJump(ABC):
    """Notes the positions of one loop, and jumps. A subclass knows the framework."""

    packages: ClassVar[tuple[str, ...]] = ()
    """Those that run the loop."""
    every_steps: ClassVar = EVERY_STEPS
    follows_checkpoint: ClassVar = False
    """Whether a loop that has begun at the program's own checkpoint can jump too."""
    lends: ClassVar = False
    """Whether a position has nothing of one rank's data."""

    def __init__(self, engine: Loop, model: Any, ranks: int, untested: str = "") -> None:
        """``ranks`` run this loop together. ``untested``: a sentence if this version of the framework is not tested."""
        self.engine = engine
        self.iterators = engine.iterators
        """How many iterators of data loaders were made before that of this epoch."""
        self._model, self._ranks, self._untested = model, ranks, untested
        self._step = self._since = 0
        self._values: dict[str, Any] = {}  # as they have been since that step
        self._numbers = ObjectNumbers()
        self._histories: dict[str, History] = defaultdict(History)
        self._noted: dict[str, Any] | None = None
        self._jumps_at: int | None = None  # 0: no more
        engine.hooks.outdated.append(self._forget)

    @abstractmethod
    def problem(self) -> str:
        """Return why the loop could not jump to its present position; empty if it could."""

    @abstractmethod
    def position(self) -> Any:
        """Return what the framework counts and remembers, except its ``histories``. It is pickled."""

    @abstractmethod
    def watched(self) -> dict[str, Any]:
        """Return what must not change and may be in no variable of the program, such as its callbacks, by name."""

    def moving_parts(self) -> Places:
        """Return the framework's objects whose settings must not change, with the attributes that may."""
        return []

    def histories(self) -> dict[str, list[Any]]:
        """Return the lists that grow with the run, by name. They have the same lengths on all ranks."""
        return {}

    def owners(self) -> Sequence[Any]:
        """Return the framework's objects to which the position refers."""
        return ()

    def code(self) -> Sequence[Any]:
        """Return the classes and functions that a position may name. They must be harmless with any arguments."""
        return ()

    def runs_program(self) -> bool:
        """Return whether fast-forward would run code of the program, which may do anything."""
        return True

    def evidence(self) -> Any:
        """Return plain values to keep beside a new position. They may be completed during the next steps."""
        return None

    def objection(self, position: Any, evidence: Any) -> str:
        """Return why this process cannot use a position of an earlier one; empty if it can. It may take its time."""
        return ""

    def between_steps(self) -> Any:
        """Note the position if that is due. Call it before the batches of a step are fetched. If it returns a position,
        the caller must move the loop there, inside ``moving``."""
        engine = self.engine
        if engine.steps == self._step or engine.checkpointer is None or engine.phase == "setup":
            return None
        if engine.started_at and not self.follows_checkpoint:
            return None
        step = self._step = engine.steps
        if self._noted is not None:
            engine.learned[LOOP_POSITION], self._noted = self._noted, None
            engine.leaves_out(self._left_out(engine.learned[LOOP_POSITION]))
        if not self._since or (engine.is_returning and step == engine.learned.get(LOOP_POSITION, {}).get("from")):
            self._since = step
            self._values = self._tried(lambda: self._survey().values) or {}
        if engine.phase == "live" and (step in FIRST_STEPS or step % self.every_steps == 0):
            self._tried(self._note)
        if engine.skipping and self._jumps_at is None:
            self._jumps_at = self._plan()
        if engine.skipping and self._jumps_at and step >= self._jumps_at:
            self._jumps_at = 0
            return self._decide()
        return None

    def stored(self) -> tuple[Any, Any] | None:
        """Return the position that was captured with the state to restore and its evidence, None if there is none."""
        noted = self.engine.learned.get(LOOP_POSITION)
        found = self._tried(lambda: self._unpacked(noted)) if noted is not None else None
        return (found[0], noted.get("evidence")) if found is not None and noted is not None else None

    @contextlib.contextmanager
    def moving(self) -> Iterator[None]:
        """Let the caller make the epoch's iterator and skip its batches. Then move the engine to the position too."""
        engine, noted = self.engine, self.engine.learned[LOOP_POSITION]
        self.iterators = noted["iterators before"]
        with engine.moving_loop(self.iterators):
            yield
        (random, schedules, groups), histories = self._common
        del self._common
        with engine.ours:
            if not noted.get("is borrowed"):  # else two replicas would draw the same numbers
                rng.set_rng(rng.unpack(random))
            for scheduler, state in zip(engine.schedulers, schedules, strict=True):
                scheduler.load_state_dict(with_code(state, scheduler.state_dict()))
            for group, settings in zip(self._groups(), groups, strict=True):
                group.update(settings)
            for name, entries in histories.items():
                self.histories()[name][:] = entries
        self._say(f"the loop jumped from step {engine.steps} to step {noted['step']}")
        engine.jump_to(noted["step"], iterators=noted["iterators"], log_length=noted["log"])
        engine.leaves_out(self._left_out(noted))
        self._step = engine.steps

    def _forget(self) -> None:
        self.engine.learned.pop(LOOP_POSITION, None)

    def _tried(self, call: Any) -> Any:
        """Return the result of the call, None if it fails. That costs only the jump."""
        try:
            return self.engine.guarded(call)
        except Exception as error:
            pass_on(error)
            self.engine.learned[_PROBLEM] = f"its position cannot be kept: {error!r:.200}"
            return None

    def _left_out(self, noted: dict[str, Any]) -> int:
        return max(0, int(noted["step"] - max(noted.get("from", 1), self.engine.started_at or 0)))

    def _note(self) -> None:
        engine, histories = self.engine, self.histories()
        if sum(map(len, histories.values())) > MAX_HISTORY:
            return
        problem = self.problem() or file_problem() or self._doubt()
        if any(torch.is_tensor(value) for group in self._groups() for value in group.values()):
            problem = "a setting of the optimizer is a tensor"
        if problem:
            engine.learned[_PROBLEM] = problem
            return
        noted: dict[str, Any] = {"step": engine.steps, "from": self._since}
        if LOOP_POSITION in engine.learned and self._left_out(noted) < self._left_out(engine.learned[LOOP_POSITION]):
            return  # the position from before a change of the values still saves more
        schedules = [without_code(scheduler.state_dict()) for scheduler in engine.schedulers]
        groups = [{k: v for k, v in group.items() if k not in ("params", "param_names")} for group in self._groups()]
        packed = pack((self.position(), (rng.pack(rng.get_rng()), schedules, groups)), self._shared())
        if len(packed) > MAX_BYTES:  # perhaps only on this rank, so it tries again with the others
            engine.learned[_PROBLEM] = f"its position is larger than {MAX_BYTES >> 20} MiB"
            return
        engine.learned[_PROBLEM] = ""
        self._noted = noted | {
            "log": engine.log_length,
            "iterators": engine.iterators,
            "iterators before": self.iterators,
            "packed": packed,
            "histories": {name: self._histories[name].update(entries) for name, entries in histories.items()},
            "evidence": self.evidence(),
            "is proven": self._needs_proof(),
            "is lent": self.lends and not self._needs_proof(),
        }

    def _plan(self) -> int:
        """Return the step after which all ranks try to jump, 0 if they do not."""
        engine = self.engine
        noted = engine.learned.get(LOOP_POSITION, {})
        if engine.checkpointer is not None and engine.checkpointer.has_new_settings():
            noted, engine.learned[_PROBLEM] = {}, "its position has the old settings"
        if noted and engine.has_failed and not engine.begins_late:  # after this attempt the loop's place is given up
            noted, engine.learned[_PROBLEM] = {}, "the last way back has failed"
        spans = of_all_ranks(engine, self._ranks, (noted.get("from", 1), noted.get("step", 0)))
        start, ends = max(engine.steps, *(first for first, _ in spans)), {last for _, last in spans}
        if len(ends) == 1 and start < min(ends):
            return int(start)
        self._refuse(engine.learned.get(_PROBLEM) or ("another rank lacks this position" if len(ends) > 1 else ""))
        return 0

    def _decide(self) -> Any:
        engine, noted = self.engine, self.engine.learned[LOOP_POSITION]
        found = self._tried(lambda: self.problem() or self._doubt() or self._opened(noted))
        problem = engine.learned[_PROBLEM] if found is None else found if isinstance(found, str) else ""
        if not problem and self._needs_proof() and not noted.get("is proven"):
            problem = f"its position was noted with fewer checks. {_ANYWAY}"
        if not problem:
            with engine.ours:
                problem = self.objection(found[0], noted.get("evidence"))
        if any(of_all_ranks(engine, self._ranks, bool(problem))):
            self._refuse(problem or "another rank cannot")
            return None
        position, self._common = found
        return position

    def _unpacked(self, noted: dict[str, Any]) -> Any:
        return unpack(noted["packed"], self._shared(), is_plain=not self.engine.begins_late)

    def _opened(self, noted: dict[str, Any]) -> Any:
        position, common = self._unpacked(noted)
        is_plain, parts = not self.engine.begins_late, noted.get("histories", {})
        return position, (common, {name: self._histories[name].load(parts[name], is_plain=is_plain) for name in parts})

    def _refuse(self, problem: str) -> None:
        if problem:
            self._say(f"the loop could not jump: {problem}")

    def _say(self, text: str) -> None:
        """Write a line when the output is no longer suppressed."""

        def write() -> None:
            say(f"lmres: {text}")

        self.engine.hooks.ended.append(write)

    def _groups(self) -> list[dict[str, Any]]:
        return [group for optimizer in self.engine.optimizers for group in optimizer.param_groups]

    def _shared(self) -> list[Any]:
        """Older positions have numbers in this list, so it may only grow at its end."""
        world = [torch.distributed.group.WORLD] if torch.distributed.is_initialized() else []
        return [*self.owners(), *world, *self._model.modules(), *self.code()]

    def _needs_proof(self) -> bool:
        return not self.engine.begins_late and self.runs_program()

    def _doubt(self) -> str:
        """Return a sentence if the program may hold other values than at the last look, and then begin anew."""
        if self._untested and self._needs_proof():
            return f"{self._untested}. {_ANYWAY}"
        survey, then = self._survey(), self._values
        if (now := survey.values) != then:
            self._values, self._since = now, self.engine.steps
            changed = (path for path in (*now, *then) if path not in now or path not in then or now[path] != then[path])
            return f"values of the program change, such as {', '.join(list(dict.fromkeys(changed))[:3])}"
        return f"{survey.unseen}. {_ANYWAY}" if survey.unseen else ""

    def _survey(self) -> Survey:
        """Look at all that the program holds, except the values of the tensors that are restored later."""
        engine, modules = self.engine, list(self._model.modules())
        tensors = [*self._model.parameters(), *self._model.buffers(), *(p for g in self._groups() for p in g["params"])]
        known = [*tensors, *self._groups(), *(each.state for each in engine.optimizers)]
        held = frames.walk(set(map(id, known)), set(map(id, modules)), packages=False)
        parts: dict[int, set[str]] = defaultdict(set)
        for owner, names in (*self.moving_parts(), *((each, each.state_dict()) for each in engine.schedulers)):
            parts[id(owner)].update(names)
        hooks = [(each._optimizer_step_pre_hooks, each._optimizer_step_post_hooks) for each in engine.optimizers]
        more = {
            "the model": self._model,
            **self.watched(),
            "the optimizers": (len(self._groups()), engine.optimizers.count, engine.schedulers.count),
            "their parameters": tuple(len(group["params"]) for group in self._groups()),
            "their hooks": foreign_hooks(hook for pair in hooks for each in pair for hook in each.values()),
            "the schedules": tuple((each, *getattr(each, "lr_lambdas", ())) for each in engine.schedulers),
            "the models": len(engine.roots),
            **{f"the module {name}": sys.modules.get(name.replace("/", ".")) for name in held.modules},
        }
        survey = Survey(
            is_deep=self._needs_proof(),
            framework=self.packages,
            parts=parts,
            restored=set(map(id, [*known, *held.tensors.values()])),
            numbers=self._numbers,
        )
        return survey.of(more).of_program()


def is_first_loop(engine: Loop) -> bool:
    """Return whether a loop that begins now may jump."""
    return engine.phase == "setup" and not engine.steps and engine.outside()


def agreed_step(engine: Loop, ranks: int) -> int:
    """Return the step of the position that all ranks have, 0 if there is none. All ranks must call this together."""
    steps = of_all_ranks(engine, ranks, engine.learned.get(LOOP_POSITION, {}).get("step", 0))
    return int(steps[0]) if len(set(steps)) == 1 else 0


def lent_position(engine: Memory) -> dict[str, Any] | None:
    """Return the position that another replica may borrow, None if there is none."""
    noted = engine.learned.get(LOOP_POSITION, {})
    return noted if noted.get("is lent") else None


def borrow_position(engine: Memory, noted: dict[str, Any] | None) -> None:
    """Use the position of another replica, if it is later than this one's own."""
    if noted is not None and noted["step"] > engine.learned.get(LOOP_POSITION, {}).get("step", 0):
        engine.learned[LOOP_POSITION] = noted | {"is borrowed": True}


def of_all_ranks(engine: Loop, ranks: int, value: Any) -> list[Any]:
    """Return the value of each rank. For a new replica, its own ranks play those of the others."""
    values = [value]
    if ranks > 1:
        values *= torch.distributed.get_world_size()
        with engine.ours:
            torch.distributed.all_gather_object(values, value)
    return values


def loader_problem(loader: Any) -> str:
    """Return why an epoch of this data loader may depend on earlier ones; empty if it does not."""
    if type(loader) is not torch.utils.data.DataLoader:
        return f"a data loader is a {type(loader).__name__}"
    if isinstance(loader.dataset, torch.utils.data.IterableDataset):
        return "a dataset is iterable"
    if loader.persistent_workers or loader.generator is not None:
        return "a data loader keeps its workers, or has a random generator of its own"
    sampler = loader._index_sampler
    while sampler is not None:
        name = type(sampler).__name__
        is_known = name in _SAMPLERS.get(type(sampler).__module__.partition(".")[0], ())
        if not is_known or (name == "RandomSampler" and sampler.generator is not None):
            return f"a sampler may keep a state ({name})"
        sampler = getattr(sampler, "batch_sampler", getattr(sampler, "sampler", None))
    return ""


def foreign_class(thing: Any) -> type:
    """Return the first class of an object that the program has not written."""
    for kind in type(thing).__mro__:
        source = getattr(sys.modules.get(kind.__module__), "__file__", None)
        if source is None or not frames.is_program(source):
            return kind
    return object


def file_problem() -> str:
    """Return a sentence if a file is open that each process writes from its beginning: it would get a gap."""
    streams = [os.fstat(1), os.fstat(2)]
    for number in map(int, os.listdir("/proc/self/fd")):  # noqa: PTH208
        with contextlib.suppress(OSError):  # the descriptor of the listing itself
            flags, status = fcntl.fcntl(number, fcntl.F_GETFL), os.fstat(number)
            path = os.readlink(f"/proc/self/fd/{number}")  # noqa: PTH115
            is_file = stat.S_ISREG(status.st_mode) and status.st_nlink and not path.startswith("/dev/")
            is_stream = any(os.path.samestat(status, stream) for stream in streams)
            if is_file and not is_stream and flags & os.O_ACCMODE and not flags & os.O_APPEND:
                return f"{path} is open for writing"
    return ""
