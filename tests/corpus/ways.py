"""The three ways to make a program fail, and to compare what follows with a clean run.

``recorded``  One run keeps its states and copies of its folder. Forks continue from them. Fits any program.
``killed``    A fork dies by SIGKILL, and another continues in its folder, with the same servers. Needs ``fault.py``.
``agents``    The same under a real torchrun agent, with its vault and its retries.
"""

from __future__ import annotations

import os
import pickle
import re
import shutil
import tempfile
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from typing import Any
from urllib.parse import quote

from lmres.drill.cluster import ClusterError
from tests.contract import resume_kit
from tests.contract.resume_kit import Life, Trial
from tests.corpus import device
from tests.corpus.bench import Bench, Missing, python_of
from tests.corpus.device import Outcome, Reference
from tests.corpus.effects import Left, differences, left_below, left_in
from tests.corpus.row import LOST, PROGRAMS, WITH_HOST_BACKEND, Attempt, Result, Row, sample
from tests.device.kit import ON_DEVICE, PORTING
from tests.device.tolerance import CLEAN_SEEDS, has_noise
from tests.e2e.kit.cluster import Node, cluster
from tests.e2e.kit.frameworks import BEFORE_IMPORTS, TORCHRUN

LEVELS = ("exact", "state", "own_checkpoint", "start")
STDERR_CHARS = 6000
DEVICE_SLOWDOWN = 3
MORE_CONTROL_SEEDS = ("second-control", "third-control")
MOST_LOST_ON_DEVICE = 16
"""While the copy of a snapshot waits on the device, the host runs ahead and takes no further snapshots."""


def run(bench: Bench, row: Row, *, count: int = 0, at: Sequence[int] = (), keep: Path | None = None) -> Result:
    """Run a row from ``count`` of its steps (0: all), or from the steps ``at``. ``keep``: where its folder stays."""
    began = time.monotonic()
    folder = Path(tempfile.mkdtemp(prefix="lmres-corpus-", dir=keep))
    if at:
        row = replace(row, steps=at, kills=[at])
    elif row.device_seed:
        row = replace(row, kills=[kills[:1] for kills in row.kills])
    attempts: list[Attempt] = []
    try:
        attempts += {"recorded": _recorded, "killed": _killed, "agents": _agents}[row.way](bench, row, folder, count)
        assert attempts, f"none of the steps {row.steps} was captured"
    except Missing as missing:
        return Result(row=row, skipped=str(missing))
    except Exception:  # one broken row must not hide the others
        attempts.append(Attempt(where="without a failure", level="failed", stderr=traceback.format_exc()))
    finally:
        if keep is None:
            shutil.rmtree(folder, ignore_errors=True)
    return Result(row=row, attempts=attempts, seconds=time.monotonic() - began)


def _command(row: Row) -> list[str]:
    name, *arguments = row.command.split()
    paths = (folder / name for folder in (PROGRAMS, resume_kit.PROGRAMS, resume_kit.COMMON))
    command = [str(next(filter(Path.exists, paths))), *arguments]
    return [PORTING, *command] if row.device_seed else command


def _environment(row: Row) -> dict[str, str]:
    if not row.device_seed:
        return dict(row.env)
    return {**ON_DEVICE, "FAKECUDA_SEED": row.device_seed, **(WITH_HOST_BACKEND if row.python else {}), **row.env}


def _timeout_s(row: Row, on_cpu_s: int) -> int:
    return on_cpu_s * (DEVICE_SLOWDOWN if row.device_seed else 1)


def _trial(bench: Bench, row: Row, folder: Path) -> Trial:
    timeout_s = _timeout_s(row, 180 if row.python else 60)
    env = {"LIFE_S": str(timeout_s), **(TORCHRUN if row.python else {}), **_environment(row)}
    return Trial(bench.nursery(row), folder, *_command(row), ranks=row.ranks, env=env)


def _clean_run(bench: Bench, row: Row, folder: Path) -> Outcome:
    trial = _trial(bench, row, folder)
    if row.way == "recorded":
        life = trial.live("clean", "clean")
        return Outcome(life, _files(life))
    place = Place(bench, row, folder / "clean")
    return Outcome(trial.live("clean", "clean", env=place.env), place.left())


def _reference(bench: Bench, row: Row, folder: Path) -> Reference:
    """Run the program without lmres and without a failure. Raises Missing if the simulated GPU cannot run it."""
    if not row.device_seed:
        return Reference(_clean_run(bench, row, folder))
    if row.hangs_on_device:
        raise Missing(f"hangs on the device without lmres: {row.hangs_on_device}")

    @cache
    def clean_run(seed: str) -> Outcome:
        return _clean_run(bench, replace(row, device_seed=seed), folder / f"seed-{seed}")

    def further_control(seed: str) -> Outcome:
        outcome = clean_run(seed)
        assert not any(outcome.life.codes), f"the clean run with seed {seed} has failed: {outcome.life.err}"
        return outcome

    cached = (bench.cache or folder) / f"{quote(row.name.removeprefix('agents/'), safe=' ')}.pickle"
    if not cached.exists():
        for seed in CLEAN_SEEDS:
            device.check_placement(clean_run(seed).life, offloads=row.offloads)
        unfinished = cached.with_name(folder.name)
        unfinished.write_bytes(pickle.dumps(Reference(*map(clean_run, CLEAN_SEEDS))))
        unfinished.replace(cached)
    more_controls = [partial(further_control, seed) for seed in (row.device_seed, *MORE_CONTROL_SEEDS)]
    is_noisy = has_noise({**os.environ, **row.env})
    return replace(pickle.loads(cached.read_bytes()), more_controls=more_controls, is_noisy=is_noisy)


def _with_alarms(row: Row, attempt: Attempt, *lives: Life) -> Attempt:
    if not row.device_seed or "on_nonfinite" in row.settings:
        return attempt
    alarms = [alarm for alarm in device.alarms(*lives) if not any(text in alarm for text in row.true_alarms)]
    return replace(attempt, alarms=alarms)


def _with_warning(attempt: Attempt, first: Life) -> Attempt:
    return replace(attempt, warning=next((note[1] for note in first.noted("unsought") if note[1]), ""))


def _settings(row: Row) -> dict[str, Any]:
    return {"interval_steps": row.interval, **({"replay_every": 0} if row.interval > 1 else {}), **row.settings}


def _captured(life: Life) -> set[int]:
    """Return the steps that every rank has captured."""
    return set.intersection(*({note[1] for note in rank if note[0] == "captured"} for rank in life.notes))


def _last_step(life: Life, default: int) -> int:
    steps = [note[1] for note in life.noted("last_step")] or _captured(life)
    return max(steps, default=default)


def _retried(row: Row, resume: Callable[..., Life]) -> tuple[Life, str]:
    """Resume, and once more if lmres asks for another attempt, as an agent does. Also return a remark about that."""
    life = resume(settings=_settings(row))
    if row.refuses_leftovers and any(life.codes):
        return resume(settings={**_settings(row), "has_set_up_failed": True}), ", second setup"
    retried = ("ResumeError", "Unproved") if "KIT_KEEPS_HASHES" in row.again else ("ResumeError",)
    if any(note[2] in retried for note in life.noted("failure")):
        return resume(settings={**_settings(row), "failures": 1}), ", second attempt"
    return life, ""


def _attempt(life: Life, step: int, where: str, clean: Life) -> Attempt:
    """Return what a resumed run has reported and printed."""
    stderr = "\n".join(f"--- rank {rank}:\n{text[-STDERR_CHARS:]}" for rank, text in enumerate(life.err))
    found = partial(Attempt, where=where, words=life.last_words, clean_words=clean.last_words, stderr=stderr)
    if failures := life.noted("failure"):
        return found(level="refused", reason=f"{failures[0][2]}: {failures[0][1]}")
    if any(life.codes):
        return found(level="failed", reason=f"exit codes {life.codes}")
    try:
        level, reason = life.level
    except AssertionError:
        return found(level="failed", reason=f"the ranks reported no common level: {life.noted('returned')}")
    return found(level=level, reason=reason, is_newer=level == "own_checkpoint" and _continued_at(life, step) > step)


def _continued_at(life: Life, step: int) -> int:
    return next((note[2] for note in life.noted("returned") if note[1] == "own_checkpoint"), step)


# -- recorded ---------------------------------------------------------------------------------------------------------


def _recorded(bench: Bench, row: Row, folder: Path, count: int) -> Iterator[Attempt]:
    reference = _reference(bench, row, folder)
    trial = _trial(bench, row, folder)
    clean = reference.clean.life
    assert not any(clean.codes) and (all(clean.last_words) or any(clean.files)), clean.err
    most_lost = MOST_LOST_ON_DEVICE if row.device_seed else LOST
    offsets = range(-most_lost if row.device_seed else 0, most_lost + 1)
    keep = sorted({step + offset for step in row.steps for offset in offsets})
    recorded = trial.live("record", "record", keep=keep, images=folder / "images", settings=_settings(row))
    assert not any(recorded.codes), recorded.err
    clean = clean if row.is_seeded else recorded
    captured = _captured(recorded)
    output = {"words": recorded.last_words, "clean_words": clean.last_words, "stderr": recorded.err[0][-STDERR_CHARS:]}
    unbroken = reference.denoised(Attempt(where="without a failure", level="unprotected", **output))
    if recorded.noted("off") or not captured:
        yield replace(unbroken, reason=str(recorded.noted("off")))
        return
    assert unbroken.is_bitwise, f"lmres changed {unbroken.clean_words} to {unbroken.words}"
    wanted, last = _files(clean), max(captured)
    shutil.copytree(folder / "record", folder / "recorded")

    def resume(step: int, files: int | None, **given: Any) -> Life:
        # A restart finds its files under the same names. Other names would be a new place for lmres.
        shutil.rmtree(folder / "record")
        (folder / "record").mkdir()
        if not (folder / f"resume{step}").exists():
            (folder / f"resume{step}").symlink_to("record")
        if files is None:
            return trial.live("resume", f"resume{step}", step=step, images=folder / "images", env=row.again, **given)
        return trial.resumed(step, files=files, env=row.again, **given)

    # As a rule no step follows the last capture, so no level would be reported for it.
    steps = captured.intersection(row.steps)
    if row.device_seed and not steps:
        steps = set(sorted(captured.intersection(keep), key=lambda step: abs(step - row.steps[0]))[:1])
    for step in sample(row, sorted(steps - {last} or steps), count):
        later = max(captured.intersection(range(step, step + LOST + 1)))
        if row.device_seed:
            failure = max(step, min(row.steps)) + LOST  # an earlier snapshot does not move the row's failure
            later = min(captured.intersection(keep, range(failure, step + most_lost + 1)), default=later)
        folders: dict[int | None, str] = {later: f"files of step {later}"}
        if wanted and not row.device_seed:  # without files all folders are alike
            folders |= {step: f"files of step {step}"} | ({} if row.needs_files else {None: "empty folder"})
        for files, words in folders.items():
            life, remark = _retried(row, partial(resume, step, files, later=files or step))
            attempt = _attempt(life, step, f"step {step}, {words}{remark}", clean)
            if attempt.level in LEVELS:
                lost = () if files == step else None
                left = reference.denoised_effects(_files(life))
                effects = differences(wanted, left, lost=lost, is_whole=files is not None, varies=row.varies)
                attempt = replace(attempt, steps=_last_step(life, last), effects=effects)
            attempt = _with_warning(_with_alarms(row, attempt, recorded, life), recorded)
            yield reference.denoised(replace(attempt, clean_steps=_last_step(recorded, last)))


def _files(life: Life) -> Left:
    return left_in({f"r{rank}/{name}": data for rank, files in enumerate(life.files) for name, data in files.items()})


# -- killed, and agents -----------------------------------------------------------------------------------------------


class Place:
    """The folder and the servers of one run, with the steps after which its last rank dies."""

    def __init__(self, bench: Bench, row: Row, folder: Path, kills: Sequence[int] = ()) -> None:
        self._bench, self._row, self._folder = bench, row, folder
        self._address = bench.address(row)
        self.env = {"WORK": str(folder / "work"), "KILLS": str(folder / "kills"), **self._address}
        for name in ("work", "kills"):
            (folder / name).mkdir(parents=True, exist_ok=True)
        for step in kills:
            (folder / "kills" / str(step)).touch()

    def left(self) -> Left:
        return left_below(self._folder / "work") | self._bench.received(self._address)

    def has_killed(self) -> bool:
        return not any((self._folder / "kills").iterdir())


class Clean:
    """The run of a program without lmres and without a failure."""

    def __init__(self, bench: Bench, row: Row, folder: Path) -> None:
        self._row = row
        self._reference = _reference(bench, row, folder)
        self.life = self._reference.clean.life
        assert not any(self.life.codes) and all(self.life.last_words), self.life.err
        self.steps = len(_steps(row, self.life.out[-1]))
        self._left = self._reference.clean.left

    def compare(self, attempt: Attempt, place: Place, lost: Sequence[int], steps: int, *, is_whole: bool) -> Attempt:
        attempt = self._reference.denoised(attempt)
        if attempt.level not in LEVELS:
            return replace(attempt, clean_steps=self.steps)
        left = self._reference.denoised_effects(place.left())
        effects = differences(self._left, left, lost=lost, is_whole=is_whole, varies=self._row.varies)
        return replace(attempt, steps=steps, clean_steps=self.steps, effects=effects)


def _steps(row: Row, out: str) -> list[int]:
    """Return the steps that the last rank has printed."""
    return [int(step) for step in re.findall(rf"rank {row.ranks - 1} step (\d+)\n", out)]


def _made(printed: Sequence[int], continued_at: int) -> tuple[int, int]:
    """Return the program's own number of the step that a process continued at, and the steps of the whole run.

    lmres may count fewer steps than a program with several optimizers. The process may print the end of the step that
    it continued at.
    """
    first = printed[0] if printed else 0
    start = max(continued_at, first - 1)
    return start, start + len(printed) - (first == start > 0)


def _killed(bench: Bench, row: Row, folder: Path, count: int) -> Iterator[Attempt]:
    clean = Clean(bench, row, folder)
    for wanted in sample(row, [step for step in row.steps if step + LOST <= clean.steps], count):
        here, kill = folder / f"step{wanted}", wanted + LOST
        trial, place = _trial(bench, row, here), Place(bench, row, here, [kill])
        given = {"images": here / "images", "env": place.env}
        keep = range(1 if row.device_seed else kill - 8, kill + 1)
        first = trial.live("record", "first", keep=keep, settings=_settings(row), **given)
        assert place.has_killed() and not first.noted("off"), (first.noted("off"), first.err)
        step = min(wanted, max(_captured(first), default=0) - 1)
        if row.device_seed:
            step = max(_captured(first).intersection(range(step + 1)), default=step + 1)
        if step not in _captured(first):
            continue
        tries_empty = not row.needs_files and not row.device_seed and bool(place.left())

        def resume(trial: Trial, here: Path, **given: Any) -> Life:
            shutil.rmtree(here / "second", ignore_errors=True)
            return trial.live("resume", "second", images=here / "images", **given)

        for is_whole in (True, False)[: 1 + tries_empty]:
            if not is_whole:  # under the same name, since lmres copies what it finds in an earlier folder
                (here / "work").rename(here / "work-of-the-failure")
                place = Place(bench, row, here)
            words = "the folder of the failure" if is_whole else "empty folder"
            later = max(_captured(first).intersection(range(step, kill + 1)))
            life, remark = _retried(row, partial(resume, trial, here, step=step, later=later, env=place.env))
            attempt = _attempt(life, step, f"step {step}, killed after {kill}, {words}{remark}", clean.life)
            attempt = _with_warning(_with_alarms(row, attempt, first, life), first)
            start, steps = _made(_steps(row, life.out[-1]), _continued_at(life, step))
            yield clean.compare(attempt, place, range(start + 1, kill + 1), steps, is_whole=is_whole)


def _alarms_of_agent(node: Node, kills: int) -> list[str]:
    """Return the restarts that no kill has caused, and the failures that lmres has reported of itself."""
    plans = [each for each in node.events("plan_committed") if each["to_generation"] > 1 + kills]
    return [*(each["reason"] for each in plans), *device.complaints(node.log)]


def _hangs(node: Node) -> list[str]:
    """Return the restarts for a hang, which no program of the corpus has."""
    return [each["reason"] for each in node.events("plan_committed", failure_class="hang")]


def _agents(bench: Bench, row: Row, folder: Path, count: int) -> Iterator[Attempt]:
    clean = Clean(bench, row, folder)
    as_in_clean_run = dict(each.split("=") for each in BEFORE_IMPORTS if row.python)
    for kills in row.kills[: count or None]:
        where = f"killed after {' and '.join(map(str, kills))}"
        here = folder / "-".join(map(str, kills))
        place = Place(bench, row, here, kills)
        with cluster(
            here / "run",
            program=_command(row),
            nnodes="1:1",
            nproc=row.ranks,
            max_restarts=len(kills) + 2,
            env={"STEP_S": "0.03", **as_in_clean_run, **_environment(row), **place.env},
            python=str(python_of(row)),
            imported=(*BEFORE_IMPORTS, "torch._dynamo", *row.imports) if row.python else (),
        ) as agents:
            node = agents.start("a")
            try:
                code: int | str = node.wait_exit(_timeout_s(row, 300 if row.python else 120))
            except ClusterError:
                code = "no end in time"
        log, reports = node.log, node.events("recovery_completed")
        levels = [(each["level"], each["reason"]) for each in reports if each["level"]]
        levels += [(each["to"], each["reason"]) for each in node.events("resume_degraded")]
        if code or not levels or not place.has_killed():
            level, reason = "failed", f"exit code of the agent: {code}; levels: {levels}"
        else:
            level, reason = max(levels, key=lambda pair: LEVELS.index(pair[0]))
        words = [(re.findall(rf"FINAL rank {rank} .*", log) or [""])[-1] for rank in range(row.ranks)]
        restored = [each["step"] for each in node.events("checkpoint_restored", rank=row.ranks - 1)]
        own = [each["step"] for each in node.events("resume_degraded", to="own_checkpoint")]
        attempt = Attempt(
            where=f"{where}, restored {restored}",
            level=level,
            reason=reason,
            words=words,
            clean_words=clean.life.last_words,
            is_newer=bool(own) and all(step in kills for step in own),
            alarms=_alarms_of_agent(node, len(kills) + int(row.refuses_leftovers)) if row.device_seed else _hangs(node),
            stderr=log[-2 * STDERR_CHARS :],
        )
        starts = [*own, *(each["resume_step"] for each in node.events("generation_started"))]
        lost, steps, printed = [], 0, _steps(row, log)
        for kill in kills:
            printed = printed[printed.index(kill) + 1 :] if kill in printed else []
            start, steps = _made(printed, max((step for step in starts if step <= kill), default=0))
            lost += range(start + 1, kill + 1)
        yield clean.compare(attempt, place, lost, steps, is_whole=True)
