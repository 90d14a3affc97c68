"""The settings that the agent passes to a worker, in one environment variable that only this process sees."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from typing import Any, Literal

from lmres.adapters.runtime.agent_link import CHECKPOINT_VARIABLE

Resume = Literal["auto", "env", "none"]


@dataclass(frozen=True, slots=True, kw_only=True)
class ResumeSettings:
    """Settings of one worker.

    ``resume_step``: the step to return to, 0 for a start from the beginning. ``interval_steps``: steps between
    captures, 0 for measured within ``overhead_budget``. ``first_interval_steps``: the same before that is measured.
    ``topology`` must match that of a state before it is used. ``replay_every``: steps between two replays of a part of
    the model, 0 for none. ``steps_made``: completed steps of the run that are not restored, because the program starts
    by itself. ``hands_off``: protection ends once the program is back at its step. ``adapter``: the user's own one, as
    ``package.module:Class``.
    ``exact_only``: fail rather than continue at the level ``state``. ``direct``: restore the state at the first
    training forward, wherever the loop is, because seeking has failed. ``distrusts_log``: the steps after
    ``resume_step`` may have been computed wrongly before the restart, so their results prove nothing.
    ``is_new_job``: this job found the state in files, and has not made a step yet. ``failures``: how often the
    resume has failed in a row; after a failure it finds a loop whatever calls lead to it. ``is_managed``: the
    program's ``lmres.quorum.Manager`` captures and restores the state, so the engine is not installed.
    ``is_finished``: an earlier job has ended well with this state. ``job_began_s``: in Unix seconds.
    """

    vault: str
    run_id: str
    generation: int
    resume: Resume
    resume_step: int
    interval_steps: int
    overhead_budget: float
    topology: str
    first_interval_steps: int = 1
    replay_every: int = 0
    keep_every: int = 0
    """The multiples of this step are captured whatever the interval; 0 for none."""
    steps_made: int = 0
    hands_off: bool = False
    adapter: str | None = None
    exact_only: bool = False
    direct: bool = False
    distrusts_log: bool = False
    is_new_job: bool = False
    is_finished: bool = False
    job_began_s: float = 0.0
    failures: int = 0
    is_managed: bool = False
    has_set_up_failed: bool = False
    """The program has raised in the set-up of the last attempt."""
    is_rehearsal: bool = False
    """The earlier process has gone on beyond ``resume_step`` only to leave steps that can be compared."""

    def encode(self) -> str:
        return json.dumps(asdict(self))


def decode(text: str) -> ResumeSettings:
    """Return the settings in ``text``. Raises ValueError when it is not what ``encode`` writes."""
    try:
        body: dict[str, Any] = json.loads(text)
        return ResumeSettings(**body)
    except TypeError as error:
        raise ValueError(f"{CHECKPOINT_VARIABLE}: {error}") from None
