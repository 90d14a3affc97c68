"""Plant an exception or a stall into one phase of lmres's own code, in the workers that resume.

    faults = OwnFaults(tmp_path / "faults")
    with running(tmp_path, "train.py", env=faults.env, imported=OWN_FAULTS) as run:
        faults.plant("vote", "raises")  # at any time before the workers restart
        ...
        assert faults.strikes()

Agents that are not forked, such as those of a shell command, get ``faults.env_with_path()`` instead of ``imported``.

A worker that has a step to restore reads the planted fault at its start, and replaces the functions of that phase. The
replacement never calls the original, so it adds no frame to a stack that lmres inspects. A stall sleeps, and shortens
the worker's time limits for internal code. Where none applies, the agent must end the hang.
``STALL_POLICY`` and the module ``short_limits`` let it do so in about half a minute.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Any, Literal

from lmres.adapters.bootstrap import attach
from lmres.adapters.interpose.imports import when_imported

Kind = Literal["raises", "stalls"]
OWN_FAULTS = ("tests.e2e.kit.own_faults", "lmres.adapters.bootstrap.assemble", "lmres.autoresume.attachment")
"""For ``Cluster.imported``."""
STALL_POLICY = "detection: {hang_timeout_s: 3}\n"
FOLDER_VARIABLE = "OWN_FAULTS_FOLDER"
LIMIT_S = 1.0

_RESUME = "lmres.autoresume.resume"
_VERIFIER = "lmres.adapters.verification.verifier:ResumeVerifier"
RESUME_PHASES = {
    "attach": ["lmres.adapters.attachment:Attachment.install_adapters"],
    "fetch": ["lmres.gemini.client.worker:WorkerVault.await_restore"],
    "metadata": ["lmres.adapters.steps.engine:StepEngine.set_eval_is_training"],
    "setup": [
        f"{_RESUME}.resumer:Resumer._setup_changes",
        "lmres.adapters.declared.resumer:DeclaredResumer._compare_setups",
    ],
    "loops": ["lmres.autoresume.program.call_path:LoopTracker.on_forward"],
    "warm-up": [f"{_RESUME}.warming.warmup:WarmupController.on_step"],
    "seek": [f"{_RESUME}.seeking.seeker:Seeker.enter_loop"],
    "position": [f"{_RESUME}.restoring.program_writer:ProgramWriter.fast_forward_loop"],
    "variables": [f"{_RESUME}.restoring.program_writer:ProgramWriter.write"],
    "models": ["lmres.adapters.capture.restore:_RestorePlan.copy"],
    "generators": ["lmres.adapters.capture.restore:_RestorePlan.set_rng"],
    "graph": [f"{_RESUME}.restoring.program_writer:ProgramWriter.check"],
    "findings": [f"{_VERIFIER}.before_step"],
    "batch": [f"{_VERIFIER}.record_batch"],
    "comparison": ["lmres.adapters.verification.comparison:StepComparison.compare"],
    "vote": [f"{_VERIFIER}._local_vote"],
    "report": ["lmres.adapters.runtime.reporter:Reporter.report_resume_level"],
}
"""The functions of each phase, in the order of a resume."""
AUTOMATIC_PHASES = ("loops", "warm-up", "seek", "position", "variables", "graph")
"""The phases that a program with ``session.restore`` lacks. An attempt may also skip its warm-up."""
REFUSAL_PHASES = {
    "refuse": ["lmres.adapters.bootstrap.crash:fail_worker"],
    "refusal report": ["lmres.adapters.bootstrap.crash:build_crash_report"],
    "refusal wait": ["lmres.adapters.runtime.agent_link:WorkerSession.exit_when_released"],
}
"""The phases that run only in a worker whose resume is refused for another reason."""
_PHASES = RESUME_PHASES | REFUSAL_PHASES


class OwnFaults:
    """The planted fault of one run, and the record of its strikes. Both are files in ``folder``."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self._folder = folder
        self.env = {FOLDER_VARIABLE: str(folder)}

    def env_with_path(self, python_path: str = "") -> dict[str, str]:
        """Return an environment in which any Python loads this module. ``python_path``: further folders."""
        site = self._folder / "site"
        site.mkdir(exist_ok=True)
        (site / "sitecustomize.py").write_text(Path(__file__).read_text())
        return {**self.env, "PYTHONPATH": os.pathsep.join(filter(None, [str(site), python_path]))}

    def plant(self, phase: str, kind: Kind, *, always: bool = False, rank: int | None = None) -> None:
        """Replace the planted fault.

        Args:
            phase: A key of ``RESUME_PHASES`` or ``REFUSAL_PHASES``.
            kind: What the phase does instead of its work.
            always: Whether every attempt has the fault, instead of only the first one that reaches the phase.
            rank: The only rank that has the fault, or None for all.
        """
        assert phase in _PHASES, phase
        fault = {"phase": phase, "kind": kind, "always": always, "rank": rank, "earlier": len(self.strikes())}
        draft = self._folder / "draft"
        draft.write_text(json.dumps(fault))
        draft.replace(self._folder / "fault")

    def clear(self) -> None:
        (self._folder / "fault").unlink(missing_ok=True)

    def strikes(self) -> list[dict[str, Any]]:
        """Return the ``phase``, ``generation`` and ``rank`` of each strike so far."""
        path = self._folder / "strikes"
        return list(map(json.loads, path.read_text().splitlines())) if path.exists() else []


def _arm() -> None:
    """Replace the functions of the planted phase, if this worker is to have the fault."""
    folder = os.environ.get(FOLDER_VARIABLE)
    if not folder or os.environ.get("LMRES_RESUME_STEP", "0") == "0" or not Path(folder, "fault").exists():
        return
    fault = json.loads(Path(folder, "fault").read_text())
    rank = int(os.environ.get("RANK", "0"))
    generation = int(os.environ["LMRES_GENERATION"])
    has_struck = any(each["generation"] != generation for each in OwnFaults(Path(folder)).strikes()[fault["earlier"] :])
    if fault["rank"] not in (None, rank) or (has_struck and not fault["always"]):
        return
    # Opened now, because the sandbox of a resume diverts the files that are opened later.
    record = os.open(Path(folder, "strikes"), os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    line = json.dumps({"phase": fault["phase"], "generation": generation, "rank": rank}) + "\n"

    def strike(*args: object, **kwargs: object) -> None:
        os.write(record, line.encode())
        if fault["kind"] == "raises":
            raise RuntimeError(f"planted in the phase {fault['phase']}")
        _shorten_limits()
        while True:
            time.sleep(3600)

    for target in _PHASES[fault["phase"]]:
        module_name, _, path = target.partition(":")
        when_imported(module_name, _replacer(path, strike), f"the fault in {target} is not planted")


def _replacer(path: str, strike: Callable[..., None]) -> Callable[[ModuleType], None]:
    def replace(module: ModuleType) -> None:
        owner_name, _, name = path.rpartition(".")
        owner = getattr(module, owner_name) if owner_name else module
        assert hasattr(owner, name), f"{module.__name__} has no {path}"
        setattr(owner, name, strike)

    return replace


def _shorten_limits() -> None:
    vars(sys.modules["lmres.adapters.bootstrap.install"])["START_TIMEOUT_S"] = LIMIT_S
    session = sys.modules["lmres.adapters.runtime.agent_link"].current()
    if session is not None and session.attachment is not None:
        limit = session.attachment.engine.ours.limit
        limit._base_s = LIMIT_S
        limit._extra_s = float
        sys.modules["lmres.adapters.steps.limits"].GRACE_TICKS = 0  # type: ignore[attr-defined]


def _attach_with_fault(worker_fds: str | None, original: Callable[[str | None], None] = attach.attach) -> None:
    _arm()
    original(worker_fds)


attach.attach = _attach_with_fault
