"""The lines of a loop that need no watching, because the optimizer's step is certain to follow them."""

import runpy
import sys
import textwrap

import pytest

from lmres.autoresume.program import loop_end
from lmres.autoresume.program.source import function_for_frame

BODIES = {
    "an inner loop": "work()\nfor _ in range(2):  # skipped\n    work()  # skipped\noptimizer.step()  # skipped",
    "an inner loop first": "for _ in range(2):\n    work()  # skipped\noptimizer.step()  # skipped\nwork()",
    "after a break": "work()\nif done:\n    break\nwork()\nwork()  # skipped\noptimizer.step()  # skipped",
    "after a continue": "work()\nwork()\nif done:\n    continue\noptimizer.step()",
    "a conditional step": "work()\nwork()\nif not done:\n    optimizer.step()",
    "a step that may be suppressed": "work()\nwork()\nwith suppress():\n    optimizer.step()",
    "a step in a function": "work()\nwork()\nupdate()",
}


@pytest.mark.parametrize("body", BODIES.values(), ids=BODIES)
def test_only_lines_without_a_way_around_the_step_are_skipped(tmp_path, body):
    found = []

    class Optimizer:
        def step(self):
            frame = sys._getframe(1)
            function = function_for_frame(frame)
            found.extend(loop_end._lines_before_step(function, function.loops[0], frame.f_lineno))

    source = f"from contextlib import suppress\nfor _ in range(1):\n{textwrap.indent(body, '    ')}\n"
    (tmp_path / "loop.py").write_text(source)
    names = {"work": lambda: None, "done": False, "optimizer": Optimizer(), "update": Optimizer().step}
    runpy.run_path(str(tmp_path / "loop.py"), names)
    assert found == [number for number, line in enumerate(source.splitlines(), 1) if line.endswith("# skipped")]
