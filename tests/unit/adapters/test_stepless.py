"""Report that a program which changes its parameters itself is not protected."""

from types import SimpleNamespace

from lmres.adapters.resume.boundaries import STEPLESS_FORWARDS
from lmres.adapters.resume.engine import ResumeEngine
from tests.messages import mentions


class Model:
    """A stand-in for any module."""


def test_forwards_without_a_step_end_the_protection_with_a_reason() -> None:
    problems: list[str] = []
    engine = ResumeEngine(resume_step=0, on_step=lambda step: None, on_problem=problems.append)
    engine.checkpointer = SimpleNamespace(  # type: ignore[assignment]
        begun=lambda: None, own_start=lambda: 0, forget=lambda: None
    )
    model = Model()
    for _ in range(STEPLESS_FORWARDS):
        engine.forward(model, ((), {}))
    assert problems == []
    engine.forward(model, ((), {}))
    assert mentions(problems[0], "without", "torch.optim")
    assert engine.checkpointer is None
