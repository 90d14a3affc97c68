"""Take notes while the program trains, and hop between them on the way back.

     steps 1 to 32 │ hop │ repeated │ hop │ repeated up to the newest note │ up to step K │ step K+1
                   │     │ a change │     │ then the data is checked       │              │ variables compared

Before the first hop a doubt only means that all steps are repeated. After it the process is spoilt: it fails, and the
next one repeats all steps. A process that finds no fitting note of step 32 takes its own there, so later ones can hop.
"""

from __future__ import annotations

import inspect
import json
import sys
import time
import uuid
import zlib
from types import FrameType
from typing import Any

import torch

from lmres.adapters.hop import history, loader_views, notes, slots, torch_views
from lmres.adapters.hop.history import Entry, History, Hop
from lmres.adapters.hop.notes import Living, Note
from lmres.adapters.hop.slots import Doubt
from lmres.adapters.hop.views import DIGEST, SAMPLED, checksum
from lmres.adapters.resume.findings import Findings
from lmres.adapters.resume.interfaces import HopEngine
from lmres.adapters.resume.jump import file_problem, of_all_ranks
from lmres.adapters.resume.patches.loaders import Loaders, SkippedIterator
from lmres.adapters.resume.variables import frames
from lmres.adapters.runtime.interrupts import pass_on
from lmres.adapters.runtime.log_output import say
from lmres.adapters.spi.engine import HOP_NOTES
from lmres.errors import ResumeError
from lmres.system.torch_names import describe

FIRST_STEP = 32
"""The real steps of a way back are over by then."""
EVERY_STEPS = 128
MAX_DOUBTS = 8
"""After so many notes in a row have failed, this process takes no more."""
_KEY = "lmres/hops"
_GENERATOR = inspect.CO_GENERATOR | inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR


class Hopper:
    """Create it after the state was read. Call ``stepped`` after each live step. ``has_failed``: the last way back."""

    def __init__(self, engine: HopEngine, loaders: Loaders, findings: Findings, *, has_failed: bool) -> None:
        self._engine, self._loaders, self._findings, self._has_failed = engine, loaders, findings, has_failed
        self._history: History = engine.learned.setdefault(HOP_NOTES, History(notes=[], changes={}, problem=""))
        self._life = uuid.uuid4().hex
        self._began_s = time.monotonic()
        self._process: torch_views.Process | None = None
        self._doubts = 0
        self._digests: dict[str, int] | None = None
        self._labels: set[str] = set()
        # The way back.
        self._hops: dict[int, int] = {}
        self._noted = {entry["step"]: entry for entry in self._history["notes"]}
        self._retaken: list[Entry] = []
        self._outcome = self._file_problem = ""
        torch_views.install()
        loader_views.install(loaders)
        may_hop = not has_failed and bool(history.possible(self._history))
        loaders.fetches_all = may_hop or not self._history["problem"]  # a framework's loop has one, and jumps instead
        engine.hooks.outdated.append(self._forget)
        engine.hooks.began.insert(0, self._look_at_files)  # before the output is diverted to other descriptors
        engine.hooks.skipped.append(self._skipped)
        engine.hooks.ended.append(self._ended)
        engine.hooks.restored.append(self._restored)

    # -- while the program trains --------------------------------------------------------------------------------------

    def stepped(self, step: int) -> None:
        if (step % EVERY_STEPS and step != FIRST_STEP) or self._doubts >= MAX_DOUBTS:
            return
        engine = self._engine
        if engine.phase != "live" or engine.checkpointer is None or engine.started_at:
            return
        if any(each.iterator and isinstance(each.iterator(), SkippedIterator) for each in self._loaders.live.values()):
            return  # a new replica has such an iterator until its epoch ends
        try:
            # Without a limit of time, since it waits for the batches of loader workers.
            with engine.ours, torch_views.without_weights(engine.roots, engine.optimizers):
                self._note(step)
            self._doubts = 0
        except Exception as error:  # it costs only the hop
            pass_on(error)
            self._doubts += 1
            self._history["problem"] = _reason(error)
            if self._doubts >= MAX_DOUBTS:
                say(f"lmres: after a failure the loop cannot hop to step {step} or later: {_reason(error)}")

    def _note(self, step: int) -> None:
        past, (note, living) = self._history, self._walk()
        digests, labels = _digests(note, living), notes.fixed_labels(note)
        changes = {path: at for path, at in past["changes"].items() if path in digests}
        if self._digests is not None:
            changes |= {path: past["notes"][-1]["step"] for path in digests if self._digests.get(path) != digests[path]}
        new = next(
            (f"{notes.readable(p)} changes ({text:.80})" for p, text in labels.items() if text not in self._labels), ""
        )
        entry = self._entry(note, step, self._engine.log_length, self._engine.iterators)
        kept = history.kept([*past["notes"], entry], set(changes.values()))
        if not history.fits(kept):
            raise Doubt(f"its notes would be too many or too large{f', since {new}' if new else ''}")
        past.update(History(notes=kept, changes=changes, problem=new if self._labels else ""))
        self._digests, self._labels = digests, set(labels.values())
        self._engine.leaves_out(sum(b - a for a, b in history.route([history.possible(past)]).items()))

    def _entry(self, note: Note, step: int, log: int, iterators: int) -> Entry:
        return Entry(
            step=step, life=self._life, shape=self._shape(note), log=log, iterators=iterators, packed=notes.pack(note)
        )

    def _shape(self, note: Note) -> int:
        made = [each.count for each in (self._engine.roots, self._engine.optimizers, self._engine.schedulers)]
        return checksum((made, sorted(notes.fixed_labels(note).values())))

    def _walk(self) -> tuple[Note, Living]:
        self._process = self._process or torch_views.Process()
        roots: dict[str, Any] = {f"{at}:{frame.f_code.co_name}": frame for at, frame in enumerate(_program_frames())}
        return notes.walk(roots | {"process": self._process})

    # -- on the way back -----------------------------------------------------------------------------------------------

    def _forget(self) -> None:
        self._history.update(History(notes=[], changes={}, problem=""))
        self._noted = {}

    def _look_at_files(self) -> None:
        self._file_problem = file_problem()

    def _skipped(self, step: int) -> None:
        if step != FIRST_STEP and not (self._hops and step in self._noted):
            return
        engine = self._engine
        try:
            with engine.ours, torch_views.without_weights(engine.roots, engine.optimizers):
                if step == FIRST_STEP:
                    self._decide()
                while self._hops and self._visit(engine.steps):
                    pass
        except Exception as error:
            pass_on(error)
            raise engine.fail(ResumeError(f"the hop has failed: {_reason(error)}")) from error

    def _decide(self) -> None:
        """Agree on the hops with all ranks."""
        if self._engine.started_at:
            return
        fits = False
        try:
            self._check_first_note()
            fits = FIRST_STEP in self._noted
            lack = "the run is too young" if self._noted else "this worker has no notes of earlier steps"
            offer, problem = self._offer(), self._history["problem"] or lack
        except Exception as error:
            pass_on(error)
            offer, problem = [], _reason(error)
        self._hops = history.route(_of_all_ranks(self._engine, offer))
        if self._hops:
            self._findings.shortcut = "the hop"
            self._outcome = f"hopped {', '.join(f'from step {a} to step {b}' for a, b in self._hops.items())}"
            if self._history["problem"] and max(self._noted) + EVERY_STEPS <= self._engine.resume_step:
                self._outcome += f", but no further: {problem}"
        else:
            if not fits and self._loaders.fetches_all:
                self._begin_anew()
            self._loaders.fetches_all = False
            self._outcome = f"could not hop: {'another rank cannot' if offer else problem}"

    def _offer(self) -> list[Hop]:
        """Return the hops that this rank could make. Raises Doubt."""
        offer = history.possible(self._history)
        if self._has_failed:
            raise Doubt("the last way back has failed")
        if offer and self._file_problem:
            raise Doubt(self._file_problem)
        return offer

    def _check_first_note(self) -> None:
        """Raise Doubt if the notes are those of another program."""
        checkpointer = self._engine.checkpointer
        if checkpointer is None or checkpointer.has_new_settings():
            raise Doubt("the program has new settings")
        if FIRST_STEP in self._noted:
            self._check_shape(self._walk()[0], self._noted[FIRST_STEP])

    def _begin_anew(self) -> None:
        """Replace all notes by one of this step, from which a later process can hop to the next ones."""
        self._forget()
        try:
            self._note(FIRST_STEP)
        except Exception as error:  # it costs only the hop
            pass_on(error)
            self._history["problem"] = _reason(error)

    def _check_shape(self, now: Note, then: Entry) -> None:
        """Raise Doubt, with the first difference, unless the program has the shape of that note."""
        if self._shape(now) != then["shape"]:
            what = notes.first_difference(now, notes.unpack(then["packed"])) or "the number of models or optimizers"
            raise Doubt(
                f"at step {then['step']} the program's code or its objects are not as before the restart: {what}"
            )

    def _visit(self, step: int) -> bool:
        """Do what is due at a note. Return whether the program has hopped to another one. Raises Doubt."""
        entry, (now, living) = self._noted[step], self._walk()
        if step in self._hops.values():
            start = next(self._noted[a] for a, b in self._hops.items() if b == step)
            then = notes.unpack(start["packed"]), notes.unpack(entry["packed"])
            notes.check(now, *then, lambda path, value: self._is_clock(value))
        # Only the notes of one process can be compared, so this one takes its own.
        self._retaken.append(self._entry(now, step, entry["log"], entry["iterators"]))
        if step == max(self._noted):
            self._check_data(now, living, notes.unpack(entry["packed"]))
            self._history["notes"], self._digests = self._retaken, _digests(now, living)
        if step not in self._hops:
            return False
        self._check_shape(now, entry)
        goal = self._noted[self._hops[step]]
        notes.write(notes.unpack(entry["packed"]), notes.unpack(goal["packed"]), living, self._is_clock)
        self._engine.jump_to(goal["step"], iterators=goal["iterators"], log_length=goal["log"])
        return True

    def _is_clock(self, value: Any) -> bool:
        """Return whether this process has read the value from a clock that another host does not share."""
        return type(value) is float and self._began_s <= value <= time.monotonic()

    def _check_data(self, now: Note, living: Living, then: Note) -> None:
        """Compare with the newest note what the restore will neither write nor compare. Raises Doubt."""
        iterators = {p: n.parts[loader_views.NUMBER][0] for p, n in then.items() if loader_views.NUMBER in n.parts}
        passing = tuple(f"{path}." for path, number in iterators.items() if number not in self._loaders.wanted)
        parts = (loader_views.WORKER, f"{loader_views.FETCHER}.dataset_iter")
        sources = tuple(f"{path}.{part}" for path in iterators if f"{path}." not in passing for part in parts)
        notes.check(now, {}, then, lambda path, value: not path.startswith(sources) or self._is_clock(value))
        digests, restored = notes.digests(now), _restored_memory()
        for path, node in notes.entries(then):
            if node.how != SAMPLED or path.startswith(passing) or (path in living and id(living[path][0]) in restored):
                continue
            is_unknown = node.parts[DIGEST] == torch_views.ON_DEVICE
            if slots.STACK in path if is_unknown else digests.get(path) != node.parts[DIGEST]:
                raise Doubt(f"{notes.readable(path)} is not in the notes, and the program has not made it again")

    def _ended(self) -> None:
        if self._hops and self._history["notes"] is not self._retaken:
            self._findings.differences.append("the newest note was not reached")

    def _restored(self) -> None:
        self._noted, self._loaders.fetches_all = {}, False
        if self._engine.started_at:
            self._outcome = "could not hop: it begins at a later step by itself"
        if self._outcome:
            say(f"lmres: the loop {self._outcome}")


def _reason(error: Exception) -> str:
    return f"{str(error) if isinstance(error, Doubt) else describe(error):.300}"


def _program_frames() -> list[FrameType]:
    """Return the program's frames, outermost first. Raises Doubt if a loop around the step cannot be moved."""
    found: list[FrameType] = []
    frame: FrameType | None = sys._getframe(1)
    foreign = ""
    while frame is not None:
        code = frame.f_code
        if frames.is_program(code.co_filename):
            if foreign:
                raise Doubt(f"the loop runs in {foreign}, which is not the program's own code")
            if code.co_flags & _GENERATOR or not slots.place_of(frame).is_call:
                raise Doubt(f"{code.co_name}, line {frame.f_lineno}, makes the step inside of an iterator")
            found.insert(0, frame)
            if code.co_name == "<module>" and frame.f_globals.get("__name__") == "__main__":
                break
        elif not foreign:
            is_ours = frame.f_globals.get("__name__", "").startswith("lmres.")
            foreign = code.co_filename if not is_ours and slots.place_of(frame).is_in_loop else ""
        frame = frame.f_back
    if not any(slots.place_of(each).is_in_loop for each in found):
        raise Doubt("the step is in no loop of the program's own code")
    return found


def _digests(note: Note, living: Living) -> dict[str, int]:
    """Return the samples whose changes must be repeated. A restored tensor has none: the log has its reads."""
    digests = notes.digests(note)
    tensors = [path for path in digests if path in living and isinstance(living[path][0], torch.UntypedStorage)]
    restored = _restored_memory() if tensors else set()
    for path in tensors:
        if id(living[path][0]) in restored:
            del digests[path]
    return digests


def _restored_memory() -> set[int]:
    """Return the ids of the memory that is captured with the state."""
    held = frames.walk(())
    storages = {id(tensor.untyped_storage()) for tensor in held.tensors.values() if torch_views.is_plain(tensor)}
    return storages | set(map(id, held.arrays.values()))


def _of_all_ranks(engine: HopEngine, offer: list[Hop]) -> list[list[Hop]]:
    """Return the different offers of all ranks. It waits until all have come here."""
    distributed = torch.distributed
    if not distributed.is_initialized() or distributed.get_world_size() == 1:
        return [offer]
    if engine.is_followed:  # only the groups know which replicas repeat their steps together
        return of_all_ranks(engine, distributed.get_world_size(), offer)
    store, text = distributed.distributed_c10d._get_default_store(), json.dumps(offer)
    if store.add(f"{_KEY}/{len(offer)}/{zlib.crc32(text.encode())}", 1) == 1:
        store.set(f"{_KEY}/offer/{store.add(f'{_KEY}/offers', 1)}", text)
    if store.add(f"{_KEY}/ranks", 1) == distributed.get_world_size():
        count = store.add(f"{_KEY}/offers", 0)
        store.set(_KEY, b"\n".join(store.get(f"{_KEY}/offer/{at + 1}") for at in range(count)))
    return [[(start, goal) for start, goal in json.loads(line)] for line in store.get(_KEY).splitlines()]
