"""Run small programs with the resume engine, without agents and without a vault process.

A nursery is one process that has imported torch. Each rank of each program run is a fork of it, with the variables that
torchrun sets. There are three kinds of runs: clean (without lmres), recorded (every step is captured, and chosen steps
are saved in files, with everything that the program had written), and resumed from a saved step. The vault is a fake in
the same process.

``python -m tests.contract.resume_kit`` starts the nursery. It reads one JSON job a line and answers with one JSON line.
"""

from __future__ import annotations

import atexit
import faulthandler
import functools
import gc
import importlib
import itertools
import json
import os
import runpy
import shutil
import signal
import subprocess
import sys
import time
import traceback
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Literal

from lmres.gemini.protocol.messages import Seal, Withdraw

PROGRAMS = Path(__file__).parent / "programs"
COMMON = Path(__file__).parent.parent / "e2e" / "programs" / "state"
LIFE_S = 240
REPLAY_EVERY = 2
HASHES_BYTES = 1 << 17

Mode = Literal["clean", "record", "resume"]


@dataclass(frozen=True, kw_only=True)
class Life:
    """The result of one run. ``files``: what the program has written, by rank and name. ``out``, ``err``: its output by
    rank."""

    codes: list[int]
    files: list[dict[str, bytes]]
    out: list[str]
    err: list[str]
    last_words: list[str]
    notes: list[list[list[Any]]]

    @property
    def level(self) -> tuple[str, str]:
        """The level of the restore and its reason, which every rank must have reported alike."""
        last = [[note for note in rank if note[0] == "returned"][-1:] for rank in self.notes]
        assert last[0] and all(each == last[0] for each in last), (last, self.noted("failure"), self.err)
        return last[0][0][1], last[0][0][3]

    @property
    def verified(self) -> str:
        """What was found equal when the first step was made again, by the last report."""
        return self.noted("returned")[-1][4]

    def noted(self, kind: str) -> list[list[Any]]:
        return [note for rank in self.notes for note in rank if note[0] == kind]


class Nursery:
    """The test's connection to the nursery process. Not thread-safe. ``python``: another interpreter. ``modules``: what
    the programs need beside torch."""

    def __init__(self, python: str = sys.executable, modules: Sequence[str] = ()) -> None:
        self.python = python
        self._command = [python, "-m", "tests.contract.resume_kit", *modules]
        self._process = _start(self._command)

    @property
    def pid(self) -> int:
        return self._process.pid

    def life(
        self,
        mode: Mode,
        program: Path,
        arguments: Sequence[str],
        folder: Path,
        *,
        ranks: int = 1,
        keep: Sequence[int] = (),
        step: int = 0,
        images: Path | None = None,
        resume: str = "auto",
        adapter: str | None = None,
        env: Mapping[str, str] | None = None,
        settings: Mapping[str, Any] | None = None,
        later: int = 0,
    ) -> Life:
        """Run a program in ``folder``. ``keep``: the steps to save in ``images``; ``step``: the step to resume.
        ``settings``: fields of ``ResumeSettings``. ``later``: a saved step up to which the vault still has the
        hashes of steps."""
        for rank in range(ranks):
            (folder / f"r{rank}").mkdir(parents=True, exist_ok=True)
        job = {
            "mode": mode,
            "program": str(program),
            "arguments": list(arguments),
            "folder": str(folder),
            "ranks": ranks,
            "keep": list(keep),
            "step": step,
            "images": str(images),
            "resume": resume,
            "adapter": adapter,
            "env": dict(env or {}),
            "settings": dict(settings or {}),
            "later": later,
        }
        try:
            line = self._ask(json.dumps(job))
        except BaseException:  # the test timed out, and the next one must not read its answer
            self._process.kill()
            self._process = _start(self._command)
            raise
        assert line, "the nursery has died"
        return _life(json.loads(line)["codes"], folder, ranks)

    def _ask(self, job: str) -> str:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(job + "\n")
        self._process.stdin.flush()
        return self._process.stdout.readline()

    def close(self) -> None:
        assert self._process.stdin is not None
        self._process.stdin.close()
        self._process.wait(30)


def _start(command: list[str]) -> subprocess.Popen[str]:
    return subprocess.Popen(
        command,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        env={**os.environ, "OMP_NUM_THREADS": "1", "MKL_NUM_THREADS": "1"},
    )


def _life(codes: list[int], folder: Path, ranks: int) -> Life:
    out = [(folder / f"out{rank}").read_text() for rank in range(ranks)]
    words = [[line for line in text.splitlines() if line.startswith("FINAL")] for text in out]
    notes = [folder / f"notes{rank}" for rank in range(ranks)]
    return Life(
        codes=codes,
        files=[_files(folder / f"r{rank}") for rank in range(ranks)],
        out=out,
        err=[(folder / f"err{rank}").read_text() for rank in range(ranks)],
        last_words=[found[-1] if found else "" for found in words],
        notes=[[json.loads(line) for line in file.read_text().splitlines()] if file.exists() else [] for file in notes],
    )


def _files(folder: Path) -> dict[str, bytes]:
    return {
        str(file.relative_to(folder)): file.read_bytes() if file.is_file() else b"(folder)"
        for file in sorted(folder.rglob("*"))
    }


class Trial:
    """One program with its clean, recorded and resumed runs."""

    def __init__(
        self,
        nursery: Nursery,
        folder: Path,
        name: str,
        *arguments: str,
        ranks: int = 1,
        env: Mapping[str, str] | None = None,
    ) -> None:
        self._nursery = nursery
        self._folder = folder
        self.images = folder / "images"
        self._program = next(p for p in (PROGRAMS / name, COMMON / name) if p.exists())
        self._arguments = arguments
        self.ranks = ranks
        self._env = {"LMRES_GENERATION": "1", **(env or {})}

    def live(self, mode: Mode, where: str, **given: Any) -> Life:
        generation = {"LMRES_GENERATION": "2"} if mode == "resume" else {}
        given["env"] = {**self._env, **generation, **given.get("env", {})}
        arguments = given.pop("arguments", self._arguments)
        return self._nursery.life(mode, self._program, arguments, self._folder / where, ranks=self.ranks, **given)

    def clean(self) -> Life:
        life = self.live("clean", "clean")
        assert life.codes == [0] * self.ranks, life.err
        assert all(life.last_words), life.out
        return life

    def recorded(self, *steps: int, **given: Any) -> Life:
        life = self.live("record", "record", keep=steps, images=self.images, **given)
        assert life.codes == [0] * self.ranks, life.err
        assert not life.noted("off"), life.noted("off")
        assert len(life.noted("numbers")) <= 1, life.noted("numbers")
        return life

    def resumed(self, step: int, *, files: int = 0, **given: Any) -> Life:
        """Resume in a copy of the folder as it was at that step, or at the later step ``files``."""
        images = self.images
        for rank in range(self.ranks):
            shutil.copytree(images / f"{files or step}-r{rank}", self._folder / f"resume{step}" / f"r{rank}")
        return self.live("resume", f"resume{step}", step=step, images=images, **given)

    def is_exact(self, *steps: int, again: Sequence[str] = (), **given: Any) -> list[Life]:
        """Check that the clean, recorded and resumed runs end alike. ``again``: files that may differ."""
        clean, recorded = self.clean(), self.recorded(*steps, **given)
        _compare(clean, recorded, again)
        lives = [clean, recorded]
        for step in steps:
            resumed = self.resumed(step, **given)
            assert resumed.codes == [0] * self.ranks, (resumed.noted("failure"), resumed.err)
            assert len(resumed.noted("restored")) == self.ranks, resumed.err
            assert resumed.level == ("exact", "")
            _compare(clean, resumed, again)
            for rank in range(self.ranks):
                at = next(note[2] for note in recorded.notes[rank] if note[:2] == ["at", step])
                rest = recorded.out[rank].encode()[at:].decode()
                assert resumed.out[rank].endswith(rest), (resumed.out[rank], rest)
                begun = resumed.out[rank].removesuffix(rest)
                assert clean.out[rank].startswith(begun), begun
            lives.append(resumed)
        return lives

    def is_state(self, step: int, *says: str, **given: Any) -> Life:
        """Check that the resumed run goes on from its step at the level ``state``, and names these texts."""
        self.recorded(step)
        resumed = self.resumed(step, **given)
        assert resumed.codes == [0] * self.ranks, (resumed.noted("failure"), resumed.err)
        assert [note[1] for note in resumed.noted("restored")] == [step] * self.ranks
        level, reason = resumed.level
        assert level == "state" and all(text in reason for text in says), (level, reason)
        return resumed

    def is_stopped(self, step: int, *says: str, **given: Any) -> Life:
        """Check that the resumed run ends with an error whose message contains these texts."""
        self.recorded(step)
        resumed = self.resumed(step, **given)
        assert resumed.codes == [1] * self.ranks, (resumed.codes, resumed.out, resumed.err)
        message = resumed.noted("failure")[0][1]
        for text in says:
            assert text in message, message
        return resumed


def _compare(clean: Life, other: Life, again: Sequence[str]) -> None:
    assert other.last_words == clean.last_words, (other.out, clean.out)
    for mine, theirs in zip(clean.files, other.files, strict=True):
        assert {n: b for n, b in theirs.items() if n not in again} == {n: b for n, b in mine.items() if n not in again}


# -- the nursery's own process ----------------------------------------------------------------------------------------


def serve() -> None:
    _import_all()
    for line in sys.stdin:
        job = json.loads(line)
        codes = _run(job)
        sys.stdout.write(json.dumps({"codes": codes}) + "\n")
        sys.stdout.flush()
    os._exit(0)  # taking down torch takes longer than a life


def _import_all() -> None:
    """Import everything that a run needs, which would otherwise take most of its time."""
    import numpy  # noqa: F401
    import torch._dynamo
    import torch.distributed.algorithms.join
    import torch.distributed.fsdp
    import torch.distributed.tensor
    import torch.nn.parallel
    import torch.optim.swa_utils
    import torch.utils.data  # noqa: F401

    for name in (
        *sys.argv[1:],
        "lmres.adapters.bootstrap.assemble",
        "lmres.autoresume.attachment",
    ):  # as for a warm worker; it patches nothing yet
        importlib.import_module(name)
    gc.freeze()  # else each fork would search and copy all these objects


def _run(job: dict[str, Any]) -> list[int]:
    host, port = _store()
    children = []
    for rank in range(job["ranks"]):
        child = os.fork()
        if child == 0:
            os._exit(_life_of_rank(job, rank, port))
        children.append(child)
    if "FAKECUDA_SEED" in job["env"]:
        _end_peers_of_failed_rank(children)
    codes = [os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) for child in children]
    os.kill(host, signal.SIGKILL)
    os.waitpid(host, 0)
    return codes


def _end_peers_of_failed_rank(children: Sequence[int]) -> None:
    """Wait for the ranks, and kill the others soon after one has failed, as an agent does. With NCCL they would hang.

    The alarm of each rank limits the wait.
    """
    while True:
        ends = [os.waitid(os.P_PID, child, os.WEXITED | os.WNOHANG | os.WNOWAIT) for child in children]
        if all(ends):
            return
        if any(end and end.si_status for end in ends):
            break
        time.sleep(0.02)
    time.sleep(0.5)  # they may be about to report the same error
    for child in children:
        os.kill(child, signal.SIGKILL)


def _store() -> tuple[int, int]:
    """Start a process that hosts the store of one run, as an agent does. Return its process id and port."""
    ours, theirs = os.pipe()
    host = os.fork()
    if host == 0:
        from torch.distributed import TCPStore

        store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
        os.write(theirs, str(store.port).encode())
        while os.getppid() != 1:
            time.sleep(1)
        os._exit(0)
    os.close(theirs)
    port = int(os.read(ours, 16))
    os.close(ours)
    return host, port


def _life_of_rank(job: dict[str, Any], rank: int, port: int) -> int:
    life_s = int(job["env"].get("LIFE_S", LIFE_S))
    signal.alarm(life_s)
    folder = Path(job["folder"])
    faulthandler.dump_traceback_later(life_s - 10)
    for number, name in ((1, "out"), (2, "err")):
        os.dup2(os.open(folder / f"{name}{rank}", os.O_WRONLY | os.O_CREAT | os.O_APPEND), number)
    os.environ.update(
        RANK=str(rank),
        LOCAL_RANK=str(rank),
        WORLD_SIZE=str(job["ranks"]),
        LOCAL_WORLD_SIZE=str(job["ranks"]),
        MASTER_ADDR="127.0.0.1",
        MASTER_PORT=str(port),
        TORCHELASTIC_USE_AGENT_STORE="True",
        GLOO_SOCKET_IFNAME="lo",
        LMRES_RESUME_STEP=str(job["step"]),
        **job["env"],
    )
    os.chdir(folder / f"r{rank}")
    sys.argv = [job["program"], *job["arguments"]]
    sys.path[:1] = [str(Path(job["program"]).parent), str(COMMON)]
    code, attachment = 0, None
    _keep_groups(job)
    try:
        if job["mode"] != "clean":
            attachment = _attach(job, rank)
        job["globals"] = runpy.run_path(job["program"], run_name="__main__")
    except SystemExit as end:
        code = end.code if isinstance(end.code, int) else int(end.code is not None)
    except BaseException:
        if attachment is not None:
            attachment.on_crash()
        traceback.print_exc()
        code = 3
    atexit._run_exitfuncs()
    sys.stdout.flush()
    sys.stderr.flush()
    return code


def _keep_groups(job: dict[str, Any]) -> None:
    """Keep all process groups until the process ends, since torch may hang when the last reference to a gloo group is
    dropped."""
    import torch.distributed as dist

    begin = dist.init_process_group

    @functools.wraps(begin)
    def init_process_group(*args: Any, **kwargs: Any) -> None:
        begin(*args, **kwargs)
        job.setdefault("groups", []).append(dist.group.WORLD)

    dist.init_process_group = init_process_group


def _attach(job: dict[str, Any], rank: int) -> Any:

    from lmres.adapters.bootstrap.assemble import build
    from lmres.adapters.runtime import agent_link as worker
    from lmres.errors import LmresError
    from lmres.link.settings import ResumeSettings

    # Else this open file would count as a log of the program, whose whole folder is copied from the earlier run.
    os.environ.setdefault("LMRES_STATE_DIR", f"{job['folder']}/notes")
    notes = (Path(job["folder"]) / f"notes{rank}").open("a", buffering=1)

    def note(kind: str) -> Callable[..., None]:
        return lambda *values: print(json.dumps([kind, *values], default=str), file=notes)

    vault = FileVault(rank, job["keep"], Path(job["images"]), note("at"))
    resumes = job["mode"] == "resume"
    restored = vault.restored(job["step"], job["later"], job["ranks"]) if resumes else None
    if resumes and str(rank) in os.environ.get("KIT_FETCHING", "").split() and restored.reshard_source is None:
        restored = _still_fetching(restored, note("awaited"))
    report = SimpleNamespace(
        report_note=lambda: None,
        report_state_loaded=lambda size: None,
        mark_progress=lambda: None,
        report_seeking=lambda: None,
        report_snapshot=note("captured"),
        report_restored=note("restored"),
        report_restored_passes=list,
        report_resume_level=note("returned"),
        report_verified=note("proved"),
        report_updated_settings=lambda settings: note("updated")(
            settings.applied, settings.overridden, settings.not_restored
        ),
        report_nonfinite=note("nonfinite"),
        send=lambda message: (
            note("numbers")(message.detail) if hasattr(message, "trouble") else note("losses")(*message.losses)
        ),
        report_and_exit=lambda found: note("off")(found.detail),
        report_protection_off=lambda reason, is_final=True: note("off" if is_final else "suspended")(reason),
        report_protection_on=note("armed"),
        report_replay_coverage=note("replays"),
        report_cannot_seek=note("unsought"),
        report_comparison_status=lambda reason, armed: note("compared")(reason),
        report_loop_end=lambda step, is_stopped: note("stopped" if is_stopped else "loop_ended")(step),
        report_program_start=lambda step, loaded: note("began")(step),
        report_user_save=lambda path: None,
        report_user_load=lambda path, written_s: None,
        requested_pause_step=lambda: 0,
    )
    settings = ResumeSettings(
        vault="",
        run_id="",
        launch_folder=str(job["images"]),
        generation=2 if resumes else 1,
        resume=job["resume"],
        resume_step=job["step"] if resumes else 0,
        interval_steps=1,
        overhead_budget=0.01,
        topology="",
        replay_every=REPLAY_EVERY,
        adapter=job["adapter"],
        on_nonfinite="retry",
        on_spike="skip",
    )
    settings = replace(settings, **job["settings"])

    def fail(error: Exception) -> None:
        note("failure")(str(error), type(error).__name__)
        if hint := getattr(error, "hint", ""):
            note("hint")(hint)
        if "KIT_KEEPS_HASHES" in os.environ:  # as a real vault does; they hold what this attempt has learned
            Path(job["images"], f"{job['later']}-hashes{rank}").write_bytes(vault.step_hashes)
        os._exit(1)

    if previous := os.environ.pop("KIT_PREVIOUS_SOURCE", ""):  # an agent would have kept both versions
        from lmres.autoresume.resume.updating import update

        update.edited_files = lambda: [(job["program"], previous.encode(), Path(job["program"]).read_bytes())]

    watched = os.environ.pop("KIT_WATCHED", "")
    if watched == "first":
        _watch(note("watch"))
    try:
        attachment = build(settings, vault, restored, report, lambda step: None, on_failure=fail)
    except LmresError as error:
        fail(error)
    if "FAKECUDA_SEED" in os.environ:  # a host that runs ahead skips captures, so they do not show the last step
        atexit.register(lambda: note("last_step")(attachment.engine.steps))
    if watched == "second":
        _watch(note("watch"))

    if os.environ.pop("KIT_SESSION", ""):
        worker.current = lambda: SimpleNamespace(
            attachment=attachment, watch=None, replicas=None, mark_progress=lambda: None
        )
    return attachment


def _still_fetching(whole: Any, note: Callable[..., None]) -> Any:
    """Return the preview of a snapshot that arrives only when the worker waits for it. Note the steps until then.

    ``KIT_DAMAGES_PREVIEW`` names a text whose first letter is wrong in the preview.
    """
    from torch.optim.optimizer import register_optimizer_step_post_hook

    from lmres.gemini.client.mapped import SnapshotPreview

    steps = []
    text = os.environ.get("KIT_DAMAGES_PREVIEW", "").encode()

    def read(ranges: Sequence[Any], _: object) -> list[bytes]:
        return [whole.read(each).replace(text, b"X" + text[1:]) if text else whole.read(each) for each in ranges]

    def await_remainder(on_wait: Callable[[], None]) -> Any:
        hook.remove()
        note(sum(steps))
        on_wait()
        return whole

    # ``get_state_dict`` creates an optimizer's state through a step with a learning rate of 0.
    hook = register_optimizer_step_post_hook(lambda optimizer, *_: steps.append(optimizer.param_groups[0]["lr"] != 0))
    preview = SnapshotPreview(own_length=len(whole.own), read=read, is_loading=lambda: True)
    return replace(whole, own=whole.own[:8], shared=memoryview(b""), await_remainder=await_remainder, preview=preview)


def _watch(note: Callable[..., None]) -> None:
    """Install the patches of ``adapters/detectors/watch``, before or after those of ``_attach``."""
    from lmres.adapters.detectors.watch.install import build
    from lmres.link.page import PAGE_BYTES
    from lmres.link.settings import WatchSettings

    session = SimpleNamespace(
        page=bytearray(PAGE_BYTES),
        event_counter=itertools.count(1),
        send=lambda message: note(json.loads(message.encode())),
    )
    watch, _ = build(session, WatchSettings(counts_always=True))  # type: ignore[arg-type]
    atexit.register(lambda: note({"marks": next(session.event_counter), "left": watch.phase_stack}))


@dataclass
class Grant:
    shared: memoryview
    own: memoryview
    on_copy: Callable[[], None]
    stores_shared: bool = True

    @property
    def wants_checksum(self) -> bool:
        """Asked when the copy begins. The capture has flushed the program's files by then."""
        self.on_copy()
        return False


class FileVault:
    """A fake vault inside the worker. It saves the chosen steps in files, together with the program's folder."""

    def __init__(self, rank: int, keep: Sequence[int], images: Path, note: Callable[..., None]) -> None:
        from lmres.gemini.protocol.coordinator import GroupSchedule
        from lmres.gemini.protocol.messages import SnapshotSafe

        self.step_hashes = memoryview(bytearray(HASHES_BYTES))
        self._rank = rank
        self._keep = keep
        self._images = images
        self._note = note
        self._sizes: tuple[int, int] | None = None
        self.pid = os.getppid()
        self._grants: list[Any] = []
        self.buffer_views: tuple[memoryview, ...] = ()
        self._turn = 0
        self.snapshot_timeout_s = 0.0
        self.safe = SnapshotSafe()
        self.agreed_steps = GroupSchedule()

    def reserve(self, *, shared_bytes: int, own_bytes: int, layout: str) -> None:
        self._sizes = (shared_bytes, own_bytes)
        self.buffer_views = tuple(memoryview(bytearray(size)) for size in self._sizes * 2)
        self._grants = [self.buffer_views[:2], self.buffer_views[2:]]

    def poll_grant(self, step: int | None = None) -> Any:
        if step in self._keep:
            sys.stdout.flush()
            self._note(step, os.fstat(1).st_size)
            self._save_folder(step)
        if not self._grants:
            return None
        self._turn += 1
        on_copy = functools.partial(self._save_folder, step) if step in self._keep else lambda: None
        return Grant(*self._grants[self._turn % 2], on_copy)

    def _save_folder(self, step: int) -> None:
        shutil.copytree(".", self._images / f"{step}-r{self._rank}", dirs_exist_ok=True)

    def discard(self, grant: Any) -> None:
        pass

    def seal(self, grant: Any, snapshot: Seal) -> None:
        step = snapshot.step
        if step not in self._keep:
            return
        self._images.mkdir(exist_ok=True)
        for name, data in (
            ("shared", grant.shared[: snapshot.shared_length]),
            ("own", grant.own[: snapshot.own_length]),
            ("hashes", self.step_hashes),
        ):
            (self._images / f"{step}-{name}{self._rank}").write_bytes(data)

    def poll_forced(self, step: int, capture: Callable[[], bool], *, wait_for_replication: bool) -> bool:
        return capture()

    def report(self, message: Any) -> None:
        for name in ("shared", "own") if isinstance(message, Withdraw) else ():
            (self._images / f"{message.step}-{name}{self._rank}").unlink(missing_ok=True)

    def has_grant(self) -> bool:
        return bool(self._grants)

    def report_intervals(self, **_: Any) -> None:
        pass

    def set_can_replay(self, can_replay: bool) -> None:
        """Keep the same two slots."""

    def report_replay(self, **_: Any) -> None:
        """Ignore the results. The test only checks that replays do not change the program."""

    def restored(self, step: int, later: int, ranks: int) -> Any:
        from lmres.gemini.client.mapped import RestoredSnapshot

        saved = SavedStep(self._images, step)
        shared, own = (saved.part(self._rank % saved.ranks, name) for name in ("shared", "own"))
        if later:
            self.step_hashes[:] = (self._images / f"{later}-hashes{self._rank}").read_bytes()
        return RestoredSnapshot(
            step=step,
            origin=1,
            source="local",
            shared=memoryview(shared),
            own=memoryview(own),
            bytes=len(shared) + len(own),
            fetch_ms=0.0,
            reshard_source=saved if saved.ranks != ranks else None,
        )


class SavedStep:
    """A ``StepSource`` for what ``FileVault`` has saved. A file with ``.damaged`` behind its name is read instead.

    A part with a file ``.away`` beside it cannot be reached.
    """

    def __init__(self, images: Path, step: int) -> None:
        from lmres.gemini.protocol.inventory import SnapshotKey

        self.key = SnapshotKey(step, 1)
        self.ranks = sum(not path.suffix for path in images.glob(f"{step}-own*"))
        self._images = images

    def part(self, rank: int, name: str, ending: str = "") -> bytes:
        path = self._images / f"{self.key.step}-{name}{rank}"
        return (path.with_suffix(ending) if path.with_suffix(ending).exists() else path).read_bytes()

    def snapshot_info(self, rank: int) -> Any:
        from lmres.gemini.memory import compute_digest
        from lmres.gemini.protocol.inventory import PART_NAMES, SnapshotInfo, StatePart

        found = {name: memoryview(self.part(rank, name)) for name in PART_NAMES}
        parts = {name: StatePart(digest=compute_digest(part), length=len(part)) for name, part in found.items()}
        place = {"place": "durable", "finite": True, "trust": "unverified", "topology": f"{self.ranks} ranks"}
        return SnapshotInfo(rank=rank, step=self.key.step, origin=1, has=PART_NAMES, **parts, **place)

    def read(self, rank: int, part: str, offset: int, into: memoryview) -> None:
        from lmres.errors import TransferError

        if (self._images / f"{self.key.step}-{part}{rank}.away").exists():
            raise TransferError(f"the vault of rank {rank} does not answer")
        into.cast("B")[:] = self.part(rank, part, ".damaged")[offset : offset + into.nbytes]

    def file_path(self, rank: int, part: str) -> str:
        return ""


if __name__ == "__main__":
    serve()


Start = Callable[..., Trial]
