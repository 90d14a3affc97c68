"""A call path is recorded in one run of a script and followed in the next, even after an edit.

``step()`` stands for a forward pass and an optimizer step. No variable is restored here, so each loop is in its first
iteration.
"""

from __future__ import annotations

import contextlib
import json
import sys
import textwrap
from collections.abc import Callable
from pathlib import Path
from types import FrameType, SimpleNamespace
from typing import Any

import msgspec
import pytest

from lmres.adapters.schema.findings import Finding
from lmres.adapters.schema.position import CallPath, LoopSite
from lmres.autoresume.program.call_path import LoopTracker
from lmres.autoresume.program.source import SourceLoop
from lmres.autoresume.resume.seeking.seeker import Seeker
from tests.support.messages import mentions

NO_SANDBOX: Any = SimpleNamespace(
    WATCHED=(), skip_count=0, guards=lambda _: False, guard_call=id, set_blocked_call_hook=id, set_new_tracer_hook=id
)


class Done(BaseException):
    pass


def run(path: Path | None, source: str, step: Callable[..., None], **more: Any) -> None:
    """Run a script as the main module. Without a path it has no source."""
    source = textwrap.dedent(source)
    if path is not None:
        path.write_text(source)
    with contextlib.suppress(Done):
        exec(
            compile(source, str(path or "<stdin>"), "exec"), {"__name__": "__main__", "step": step, "note": id, **more}
        )


def outside(function: Callable[..., None]) -> Callable[..., None]:
    """Return a function that calls this one with its own frame, which counts as one of torch."""
    code = "import sys\ndef step(name=''): function(sys._getframe(), name)"
    names: dict[str, Any] = {"__name__": "torch.optim", "function": function}
    exec(compile(code, "/site-packages/torch/optim.py", "exec"), names)
    return names["step"]


def watched(path: Path | None, source: str, steps: int = 1) -> tuple[CallPath | None, Finding | None]:
    """Return the call path to the head after so many steps, as it is stored, and the problem of that step."""
    watch, made, found = LoopTracker(lambda frame, found: None, lambda: None), [], []

    def at_head(frame: FrameType) -> None:
        found.append(msgspec.convert(json.loads(json.dumps(watch.get_call_path(frame)[0])), CallPath))

    def step(frame: FrameType, name: str) -> None:
        if len(made) == steps:
            raise Done
        made.append(name)
        watch.on_forward(frame)
        watch.on_step(frame)
        if len(made) == steps and not watch.problem:
            watch.stop_at_head(at_head)

    before = sys.gettrace()
    try:
        run(path, source, outside(step))
    finally:
        watch.stop_tracing()
    assert sys.gettrace() is before
    return next(iter(found), None), watch.problem


class Follower:
    """``seen``: what the seeker tells, the script's notes, and the first step."""

    def __init__(self, path: Path, source: str, route: CallPath | None, *, is_loose: bool = False) -> None:
        assert route is not None
        self.seen: list[str] = []
        self._seeker = Seeker(route, self, NO_SANDBOX, match_any_caller=is_loose)
        self._seeker.start()
        try:
            run(path, source, outside(self._step), note=self.seen.append)
        finally:
            self._seeker.stop()

    def _step(self, frame: FrameType, name: str) -> None:
        self.seen.append(f"step {name}".strip())
        raise Done

    def on_first_loop(self, frame: FrameType) -> None:
        pass

    def on_loop_skipped(self, frame: FrameType, loop: SourceLoop, index: int) -> None:
        self.seen.append("left out")

    def on_loop_head(self, frame: FrameType, loop: SourceLoop, *, is_last: bool) -> None:
        self.seen.append("arrived" if is_last else "head")
        if is_last:
            self._seeker.stop()

    def on_loop_exited(self, site: LoopSite) -> None:
        self.seen.append("lost")
        self._seeker.stop()


def sought(folder: Path, source: str, steps: int, edited: str | None = None, **how: Any) -> list[str]:
    return Follower(folder / "later.py", edited or source, watched(folder / "earlier.py", source, steps)[0], **how).seen


EPOCHS = """
def train(batches):
    for batch in batches:
        note("body")
        step("train")

for row in range(2):
    note("set-up")
for epoch in range(3):
    note("epoch")
    train(range(4))
    note("evaluation")
"""
TO_EPOCHS = ["set-up", "set-up", "head", "epoch", "arrived", "body", "step train"]


@pytest.mark.parametrize("steps", [1, 4, 6], ids=["first step", "end of an epoch", "later"])
def test_only_the_setup_and_the_heads_of_outer_loops_run_again(tmp_path: Path, steps: int) -> None:
    assert sought(tmp_path, EPOCHS, steps) == TO_EPOCHS


def test_a_call_path_names_its_loops_by_function_and_text(tmp_path: Path) -> None:
    route, problem = watched(tmp_path / "a.py", EPOCHS)
    assert route is not None and not route.ended and not problem
    assert list(map(str, route.running)) == ["'for epoch in range(3)' in __main__", "'for batch in batches' in train"]


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("def train", "# a comment\n\nimport os\ndef train"),
        ("for epoch in range(3):", "for epoch in range(\n    3\n):  # formatted"),
        ("range(3)", "range(30)"),
        ("for batch in batches", "for at, item in enumerate(list(batches))"),
        ("train(range(4))", "train(batches=range(5))"),
        ("for epoch in range(3):", "for other in 'ab':\n    pass\nfor epoch in range(3):"),
        ("for epoch in range(3):", "for other in 'ab':\n    pass\nfor epoch in range(5):"),
        ("    train(range(4))", "    if epoch >= 0:\n        train(range(4))"),
        ("def train", "@(lambda function: function)\ndef train"),
    ],
)
def test_a_loop_is_found_in_an_edited_script(tmp_path: Path, old: str, new: str) -> None:
    assert sought(tmp_path, EPOCHS, 6, EPOCHS.replace(old, new)) == TO_EPOCHS


def test_other_calls_lead_to_the_loop_only_at_the_second_attempt(tmp_path: Path) -> None:
    edited = EPOCHS.replace("    train(range(4))", "    wrapped()").replace(
        "for row", "def wrapped():\n    train(range(4))\nfor row"
    )
    assert "arrived" not in sought(tmp_path, EPOCHS, 6, edited)
    assert sought(tmp_path, EPOCHS, 6, edited, is_loose=True) == TO_EPOCHS


def test_seeking_fails_in_a_loop_without_iterations(tmp_path: Path) -> None:
    assert sought(tmp_path, EPOCHS, 6, EPOCHS.replace("range(3)", "range(0)") + "note('end')")[2:] == ["lost", "end"]


FIRST_PHASES = {
    "for": "for n in range(2):\n    step('first')",
    "for in one line": "for n in range(2): step('first')",
    "the same text": "for n in range(5):\n    step('first')\n    if n: break",
    "nested": "for a in range(2):\n    for b in range(1):\n        step('first')",
    "while": "n = 0\nwhile n < 2:\n    step('first')\n    n += 1",
    "while not": "n = 0\nwhile not n >= 2:\n    step('first')\n    n += 1",
    "while and": "n = 0\nwhile n < 9 and n < 2:\n    step('first')\n    n += 1",
    "while or": "n = 0\nwhile n < 1 or n < 2:\n    step('first')\n    n += 1",
    "while between": "n = 0\nwhile 0 <= n < 2:\n    step('first')\n    n += 1",
    "while None": "n, best = 0, None\nwhile best is None:\n    step('first')\n    best, n = n or None, 1",
    "while True": "n = 0\nwhile True:\n    step('first')\n    if n:\n        break\n    n = 1",
    "until a return": "def f(n=0):\n  while True:\n    step('first')\n    if n:\n      return\n    n = 1\nf()",
    "in a with": "with memoryview(b''):\n    for n in range(2):\n        step('first')",
    "with a long body": "for n in range(2):\n    step('first')\n" + "    n = n + n - n\n" * 100,
}


@pytest.mark.parametrize("is_in_function", [False, True], ids=["module", "function"])
@pytest.mark.parametrize("name", FIRST_PHASES)
def test_a_loop_that_had_ended_is_left_out(tmp_path: Path, name: str, is_in_function: bool) -> None:
    source = FIRST_PHASES[name] + "\nnote('between')\nfor n in range(5):\n    step('second')\n"
    source = f"def main():\n{textwrap.indent(source, '    ')}\nmain()" if is_in_function else source
    assert sought(tmp_path, source, 4) == ["left out", "between", "arrived", "step second"]


def test_two_calls_of_one_function_are_two_phases(tmp_path: Path) -> None:
    source = "def train(name):\n    for n in range(3):\n        step(name)\ntrain('first')\ntrain('second')"
    (tmp_path / "early").mkdir()
    assert sought(tmp_path / "early", source, 1) == ["arrived", "step first"]
    assert sought(tmp_path, source, 4) == ["left out", "arrived", "step second"]


@pytest.mark.parametrize(
    "source",
    [
        "for n in range(9): step()",
        "n = 0\nwhile n < 9:\n    step()\n    n += 1",
        "while True:\n    try:\n        step()\n    except KeyError:\n        continue",
        "def steps():\n    for n in range(9):\n        yield step()\nfor loss in steps():\n    pass",
        "class Trainer:\n    def fit(self):\n        for self.n in range(9):\n            step()\nTrainer().fit()",
        "for n in range(9):\n    [step() for _ in 'a']",
    ],
)
def test_loops_of_many_shapes_are_seekable(tmp_path: Path, source: str) -> None:
    assert sought(tmp_path, source, 2)[-2:] == ["arrived", "step"]


ONE = "def one(n):\n    step()\n"


@pytest.mark.parametrize(
    ("source", "named"),
    [
        ("step()\nstep()", "loop"),
        (ONE + "list(map(one, range(9)))", "map"),
        (ONE + "for loss in map(one, range(9)):\n    pass", "map"),
        (ONE + "import functools\nfunctools.reduce(lambda _, n: one(n), range(9), 0)", "reduce"),
        ("losses = [step() for n in range(9)]", "comprehension"),
        ("def train(n):\n    step()\n    train(n + 1)\ntrain(0)", "train"),
        ("def epoch(n):\n    for _ in 'a':\n        step()\n    epoch(n + 1)\nepoch(0)", "epoch"),
        ("def epoch():\n    for _ in 'ab':\n        step()\n[epoch() for n in range(9)]", "comprehension"),
    ],
)
def test_a_loop_that_is_not_seekable_is_reported(tmp_path: Path, source: str, named: str) -> None:
    route, problem = watched(tmp_path / "a.py", source, 2)
    assert route is None and mentions(str(problem), named)


def test_a_loop_without_a_source_is_named() -> None:
    assert mentions(str(watched(None, "for n in range(9):\n    step()")[1]), "source", "<stdin>")
