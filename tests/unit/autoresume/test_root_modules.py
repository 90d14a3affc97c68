"""Which modules belong to the state: those that the program calls, but not parts of others."""

from torch import nn

from lmres.autoresume.program.engine import ProgramEngine


def test_a_part_that_the_program_also_calls_separately_is_no_further_root() -> None:
    engine = ProgramEngine(resume_step=0, on_step=lambda step: None, on_problem=print)
    model, other = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2)), nn.Linear(2, 2)
    for module in (model, model[1], other, model[1], model):
        engine.on_forward(module, ((), {}))
    assert list(engine.objects.roots) == [model, other]
