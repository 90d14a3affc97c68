"""Put an object of a library into a small program, kill its worker, and say what has become of the object.

The kill comes in the middle of the fourth epoch. The object affects the training only from the start of the next epoch,
so the steps that a resume repeats and compares do not show its loss.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path

from tests.generated.case import write_case
from tests.generated.choices import PLAIN, STEPS, Origin, Program, draw
from tests.generated.runner import Result, Runner
from tests.generated.snippets import Snippet
from tests.generated.source import FEATURES, fill, module_of

FAULT_STEP = 3 * STEPS + 6
_CHOICES = {"folder": "exist_ok", "ranks": "1", "launcher": "lmres_run", "directory": "yes", "interval": "7"}
_PROGRAM = f"""
torch.manual_seed(SEED)
net = nn.Sequential(nn.Linear({FEATURES}, 8), nn.Tanh(), nn.Linear(8, 1))
optimizer = torch.optim.SGD(net.parameters(), 0.05, momentum=0.9)
everything = torch.from_numpy(np.loadtxt(DATA, delimiter=",", dtype="float32"))
table, held_out = everything[:200], everything[-16:]
<setup>
step = 0
scale = 1.0
for epoch in range(EPOCHS):
    <begin>
    for index in range(STEPS):
        ids, x, y = make_batch(table, torch.randint(len(table), (BATCH,)))
        <batch>
        loss = F.mse_loss(net(x * scale), y)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        step += 1
        value = loss.item()
        <step>
        report(f"step {{step}} loss {{value:.7f}}")
        faults.point("step", step)
    with torch.no_grad():
        predictions = net(held_out[:, :-1])
    score = F.mse_loss(predictions, held_out[:, -1:]).item()
    <epoch>
    statistic = <value>
    scale = 1 + 0.1 * statistic
    report(f"epoch {{epoch}} score {{score:.7f}} statistic {{statistic:.9f}}")
<end>
weights = b"".join(weight.detach().numpy().tobytes() for weight in net.parameters())
report(f"done: weights {{hashlib.sha256(weights).hexdigest()[:16]}}")
"""


@dataclass(frozen=True)
class _Program(Program):
    """A program whose fault has a fixed step."""

    layer: str
    fault_step: int

    @property
    def origin(self) -> Origin:
        return Origin(self.layer)

    @property
    def faults(self) -> str:
        return f"0 {self.actions[0]}:step:{self.fault_step}"


@dataclass(frozen=True)
class Trial:
    """The result of a program, and the log of its run under lmres."""

    result: Result
    log: str

    @property
    def said_before_fault(self) -> list[str]:
        return re.findall(r"^\[lmres .*", self.log.partition("injecting the fault")[0], re.MULTILINE)

    @property
    def verdict(self) -> str:
        """``exact``; ``refused`` if the object was named before the failure, and the run has stopped with its state
        saved; ``reset`` if the run has ended with other results; or else ``failed``."""
        outcome = self.result.outcome
        if outcome == "equal":
            has_resumed = self.result.resumed_step > 2 * STEPS and self.result.resumes[-1] == "exact"
            return "exact" if has_resumed else "failed"
        if outcome == "unexpected" and any(re.search(r"\btracked\b", line) for line in self.said_before_fault):
            return "refused"
        return "reset" if outcome == "different" and "[0] done: " in self.log else "failed"

    def __str__(self) -> str:
        said = re.findall(r"^(?:\[lmres |injecting ).*", self.log, re.MULTILINE)
        return "\n".join([self.result.outcome, *self.result.details, " | ".join(self.result.resumes), *said])


def run_trial(
    runner: Runner,
    snippet: Snippet,
    case: Path,
    *,
    fault: str = "kill",
    begin: str = "",
    batch: str = "",
    policy: str = "",
    fault_step: int = FAULT_STEP,
) -> Trial:
    """Run the program with and without lmres.

    Args:
        runner: It must have the snippet's layer.
        snippet: The object's code.
        case: An empty folder, which keeps the files and logs.
        fault: A choice of the axis ``fault``.
        begin: Code for the start of each epoch.
        batch: Code that changes the batch of each step.
        policy: More lines for the policy.
        fault_step: The step after which the fault comes.
    """
    choices = draw(0, PLAIN | _CHOICES | {"fault": fault}).choices
    program = _Program(0, choices, snippet.layer, fault_step)
    slots = {name: getattr(snippet, name) for name in ("setup", "step", "epoch", "end", "value")}
    body = fill(_PROGRAM, slots | {"begin": begin, "batch": batch})
    write_case(program, case, module_of(program, [snippet.definitions, body]))
    with (case / "policy.yaml").open("a") as file:
        file.write(policy)
    result = runner.run_written(program, case)
    log = case / "work.log"
    return Trial(result, log.read_text(errors="replace") if log.exists() else "")
