"""Record each step of a rehearsal's worker, inject the faults of its script, and end the program after its steps.

The probe is the first listener, so a step is recorded even if the verification of a resume then rejects it.
"""

import atexit
import contextlib
import functools
import os
import signal
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from types import FrameType
from typing import Any

import msgspec
import torch

from lmres.adapters.attachment import Attachment
from lmres.adapters.capture.nested import nested_items
from lmres.adapters.rehearsal import readings
from lmres.adapters.rehearsal.variables import describe_variables
from lmres.adapters.runtime import cuda_graphs
from lmres.adapters.snapshots.schedule import SnapshotSchedule
from lmres.adapters.steps.listeners import CapturePoint, ForwardArguments, StepListener
from lmres.adapters.verification import ranks
from lmres.link import rehearsal
from lmres.link.rehearsal import Fault, Reading, Value

SLEEP_S = 1.1
"""Long enough to change a duration that the program prints in whole seconds."""
PREEMPTION_WAIT_S = 30.0
_POLL_S = 0.01


class Probe(StepListener):
    """Follows the script in ``folder``, and appends the records there."""

    is_always_due = True

    def __init__(self, folder: str) -> None:
        self._folder = Path(folder)
        self._records = os.fsencode(self._folder / rehearsal.RECORDS_FILE)
        self._script = msgspec.json.decode((self._folder / rehearsal.SCRIPT_FILE).read_bytes(), type=rehearsal.Script)
        self._run_id = os.environ["LMRES_RUN_ID"]
        self._rank = ranks.env_rank()
        self._pid = os.getpid()
        self._faults = {
            fault.step: (index, fault)
            for index, fault in enumerate(self._script.faults)
            if fault.rank == self._rank and self._run_id == self._script.run_id and not self._marker(index).exists()
        }
        self._start_step: int | None = None
        """The step from which the script's steps count, or None until this process trains."""
        self._step = 0
        self._readings: dict[str, Reading] = {}
        self._losses: list[float] = []
        self._variables: dict[str, Value] = {}
        self._inferences = 0
        self._has_saved = False
        self._has_exited = False
        atexit.register(self._on_exit)

    def connect(self, attachment: Attachment, schedule: SnapshotSchedule) -> None:
        """Join the components that protect the worker. They are built anew if the program declares its steps."""
        self._attachment = attachment
        engine = attachment.engine
        self._engine = engine
        self._start_step = None
        if self._run_id == self._script.run_id:
            schedule.forced_steps += self._script.snapshot_steps
        generation = int(os.environ["LMRES_GENERATION"])
        engine.listeners.add(self)
        engine.callbacks.on_inference = self._on_inference
        engine.protection.on_given_up = lambda reason: self._write(
            rehearsal.Blind, generation=generation, reason=reason
        )
        attachment.user_checkpoints.register_save_hook(self._on_save)

    def _marker(self, index: int) -> Path:
        return self._folder / f"fault-{index}"

    def _write(self, record_type: Callable[..., rehearsal.Record], **fields: Any) -> None:
        """Append a record. The file is not kept open, where it would count as an output of the program."""
        record = record_type(run_id=self._run_id, rank=self._rank, time_s=time.time(), **fields)
        with self._engine.ours, open(self._records, "a", encoding="ascii") as file:
            os.write(file.fileno(), rehearsal.encode_record(record).encode())

    def _run(self, work: Callable[[], object]) -> None:
        if self._engine.phase == "live":
            self._attachment.guard.run(work)

    # -- recording -----------------------------------------------------------------------------------------------------

    def _begin(self, step: int) -> None:
        if self._start_step is None:
            self._step = step
            self._start_step = step if self._script.start_step is None else self._script.start_step
            self._write(rehearsal.Began, step=step, is_declared=self._engine.declared.is_active)

    def on_forward(self, frame: FrameType, arguments: ForwardArguments, *, is_in_loop: bool) -> None:
        self._run(lambda: self._begin(self._engine.steps))
        self._run(self._strike_after_save)
        steps = self._script.steps
        if steps is not None and self._start_step is not None and self._step >= self._start_step + steps:
            self._end_program()
        cuda_graphs.when_launched(lambda: self._run(functools.partial(self._read_batch, arguments)))

    def _read_batch(self, arguments: ForwardArguments) -> None:
        args, kwargs = arguments
        leaves = nested_items((*args, *kwargs.values()), 3)
        data = (leaf for leaf in leaves if isinstance(leaf, torch.Tensor) and not leaf.requires_grad)
        self._readings["batch"] = readings.read_tensors(data)
        self._losses = []

    def on_backward(self, tensors: Sequence[torch.Tensor], *, accumulates_grad: bool) -> None:
        self._run(lambda: self._losses.extend(readings.read_numbers(tensors)))

    def on_step(self, step: int) -> None:
        self._run(lambda: self._record_step(step))

    def _record_step(self, step: int) -> None:
        objects = self._engine.objects
        self._begin(step - 1)
        self._record_interlude()
        self._readings["loss"] = readings.reading_of(self._losses)
        self._readings["learning rate"] = readings.read_learning_rates(objects, step)
        self._readings["weights"] = readings.read_weights(objects, step)
        self._readings["optimizer state"] = readings.read_optimizer_state(objects, step)
        variables = describe_variables(sys._getframe(), set(map(id, objects.tracked())))
        changed = {name: value for name, value in variables.items() if self._variables.get(name, ...) != value}
        positions = self._attachment.loader_positions()
        self._write(rehearsal.Step, step=step, readings=self._readings, variables=changed, loader_positions=positions)

        self._step = step
        self._variables = variables
        self._readings = {}
        self._losses = []
        self._strike_if(lambda fault: fault.kind not in ("evaluation", "own_checkpoint"))

    def _record_interlude(self) -> None:
        if self._inferences or self._has_saved:
            self._write(rehearsal.Interlude, step=self._step, inferences=self._inferences, has_saved=self._has_saved)
        self._inferences = 0
        self._has_saved = False

    def _on_inference(self) -> None:
        if self._start_step is not None:
            self._inferences += 1
            self._strike_if(lambda fault: fault.inferences == self._inferences)

    def _on_save(self, is_in_background: bool) -> None:
        self._has_saved = self._start_step is not None

    def _on_exit(self) -> None:
        if self._start_step is not None and os.getpid() == self._pid:
            self._record_interlude()

    # -- the faults, and the end ---------------------------------------------------------------------------------------

    def on_boundary(self, step: int, capture_point: CapturePoint | None) -> None:
        self._run(self._strike_after_save)

    def _strike_after_save(self) -> None:
        self._strike_if(lambda fault: fault.kind == "own_checkpoint" and self._has_saved)

    def _strike_if(self, is_due: Callable[[Fault], bool]) -> None:
        if self._step not in self._faults:
            return
        index, fault = self._faults[self._step]
        if not is_due(fault):
            return
        del self._faults[self._step]
        with self._engine.ours:
            self._marker(index).touch()
            self._write(rehearsal.Struck, index=index)
            if fault.action == "kill":
                os.kill(self._pid, signal.SIGKILL)
            elif fault.action == "sleep":
                self._wait(SLEEP_S, until=lambda: False)
            else:  # short steps would reach the program's end before the command has signalled the job
                self._wait(PREEMPTION_WAIT_S, until=self._attachment.context.reporter.requested_pause_step)

    def _wait(self, timeout_s: float, *, until: Callable[[], int]) -> None:
        deadline_s = time.monotonic() + timeout_s
        while not until() and time.monotonic() < deadline_s:
            self._attachment.context.reporter.mark_progress()
            time.sleep(_POLL_S)

    def _end_program(self) -> None:
        """Exit like ``sys.exit``, so that the program closes its files. Do not let it catch that twice."""
        if not self._has_exited:
            self._has_exited = True
            raise SystemExit(0)
        with contextlib.suppress(OSError, ValueError):
            sys.stdout.flush()
        os._exit(0)
