"""Write the source of a generated program.

The program prints its figures and samples to standard output, in lines that start with its rank in brackets. No two of
these lines are equal, so the oracle can tell a repeated line from a missing one.
"""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterable
from dataclasses import replace

from tests.generated import snippets
from tests.generated.choices import EPOCHS, STEPS, Program
from tests.generated.libraries import LIBRARIES

BATCH = 4
FEATURES = 6
_MODULES = (
    "array collections copy csv datetime fractions glob gzip hashlib heapq io itertools json lmres logging os pickle "
    "queue random shutil signal sqlite3 subprocess sys threading time types"
)
_HEAD = """
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn

sys.path.append(os.path.abspath("../site-packages"))
import faults

SEED, EPOCHS, STEPS, BATCH, FEATURES = {seed}, {epochs}, {steps}, {batch}, {features}
RANK, WORLD = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
DATA = "../data/train.csv"


def report(text):
    sys.stdout.write(f"[{{RANK}}] {{text}}\\n")
    sys.stdout.flush()


def make_batch(table, ids):
    ids = torch.as_tensor(ids)
    return ids, table[ids, :-1], table[ids, -1:]
"""
_ANY_RANK = """
def on_any_rank(flag):
    votes = torch.tensor(float(flag))
    dist.all_reduce(votes)
    return votes.item() > 0
"""
_MEAN_OF_RANKS = """
def mean_of_ranks(number):
    total = torch.tensor(number)
    dist.all_reduce(total)
    return total.item() / WORLD
"""
_MIXTURE = '$mixture = {}\nreport(f"epoch {{epoch}} mixture {{$mixture:.9f}}")'
_SKIP_BATCHES = "for _ in range($step):\n    next($stream)"
_STOP_CONDITIONS = {"deadline": "(time.time() > $deadline and $step > 2)", "stop_file": 'os.path.exists("STOP")'}


def _lines(*blocks: str) -> str:
    return "\n".join(textwrap.dedent(block).strip("\n").rstrip() for block in blocks if block.strip())


def under(header: str, *blocks: str) -> str:
    """Return a compound statement, or nothing if its body is empty."""
    body = _lines(*blocks)
    return f"{header}\n{textwrap.indent(body, '    ')}" if body else ""


def fill(template: str, slots: dict[str, str]) -> str:
    """Replace each ``<slot>``. One that stands alone on its line takes statements, at the same indentation."""
    lines = []
    for line in _lines(template).splitlines():
        if alone := re.fullmatch(r"( *)<(\w+)>", line):
            lines += textwrap.indent(_lines(slots[alone[2]]), alone[1]).splitlines()
        else:
            lines.append(re.sub(r"<(\w+)>", lambda slot: slots[slot[1]], line))
    return "\n".join(lines)


def _without_head(update: snippets.Snippet) -> snippets.Snippet:
    """Leave the last layer to the second optimizer, which does whatever the first one does in a step."""
    setup = update.setup.replace("$net.parameters()", "$net[:-1].parameters()")
    step = re.sub(r"(?m)^( *)\$optimizer(\.(step|zero_grad)\(.*)", r"\g<0>\n\1$second_optimizer\2", update.step)
    return replace(update, setup=setup, step=step)


class _Writer:
    """Combines the snippets of a program."""

    def __init__(self, program: Program) -> None:
        self.program = program
        self.has_calls = program["form"] != "unchanged"
        self.folder = self.choose(snippets.FOLDERS, program["folder"])
        self.data = self.choose(snippets.DATA, program["data"])
        self.state = snippets.STATES[program["state"]]
        self.update = snippets.UPDATES[program["update"]]
        self.library = LIBRARIES[program["library"]]
        self.optimizers = snippets.OPTIMIZERS[program["optimizers"]]
        if program["optimizers"] == "body_and_head":
            self.update = _without_head(self.update)
        self.validation = snippets.VALIDATIONS[program["validation"]]
        self.stopping = snippets.STOPPING[program["stopping"]]
        self.format = snippets.FORMATS[program["format"]]
        self.outputs = [self.choose(snippets.OUTPUTS, name) for name in program.outputs]
        self.outputs.append(snippets.FILES[program["files"]])
        self.checkpoint = program["checkpoint"]
        self.is_complete = self.checkpoint in ("complete", "numbered")
        self.is_ddp = program["ranks"] != "1"
        self.stop_condition = _STOP_CONDITIONS.get(program["fault"])
        self.functions: dict[str, tuple[str, str]] = {}
        """The parameters and the body of each function that uses the training's variables."""

    def choose(self, table: dict[str, snippets.Snippet], name: str) -> snippets.Snippet:
        if self.program["form"] == "declared" and name in snippets.WITHOUT_PATCHES:
            return snippets.WITHOUT_PATCHES[name]
        return snippets.WITH_CALLS.get(name, table[name]) if self.has_calls else table[name]

    def on_rank_0(self, *blocks: str) -> str:
        return under("if RANK == 0:", *blocks) if self.is_ddp else _lines(*blocks)

    def if_ddp(self, code: str) -> str:
        return code if self.is_ddp else ""

    def on_any_rank(self, condition: str) -> str:
        return f"on_any_rank({condition})" if self.is_ddp else condition

    def call(self, name: str, parameters: str, body: str) -> str:
        self.functions[name] = (parameters, body)
        return f"${name}({parameters})"

    def call_or_inline(self, name: str, parameters: str, body: str) -> str:
        return body if self.program["structure"] in ("script", "main") else self.call(name, parameters, body)

    def setup(self) -> str:
        prepare = self.folder.setup
        if self.checkpoint != "none" and self.program["folder"] not in ("exist_ok", "dated", "numbered"):
            prepare = under("if not found:", prepare)  # a program that resumes keeps its folder
        if self.checkpoint == "on_signal":
            self.functions["on_signal"] = ("number, frame", "$interrupted = True")
        wrap = r"nn.parallel.DistributedDataParallel(\1)" if self.is_ddp else r"\1"
        layers = snippets.MODELS[self.program["model"]].value
        return _lines(
            self.if_ddp('dist.init_process_group("gloo")'),
            '$deadline = float(os.environ.get("SLURM_JOB_END_TIME", "inf"))' * (self.program["fault"] == "deadline"),
            "$should_stop = False" * bool(self.stop_condition),
            "$interrupted = False\nsignal.signal(signal.SIGTERM, $on_signal)" * (self.checkpoint == "on_signal"),
            f"found = {self.checkpoint_files()}" * (self.checkpoint != "none"),
            self.name_folder(),
            self.on_rank_0(prepare),
            "torch.manual_seed(SEED)",
            f"$net = nn.Sequential(nn.Linear(FEATURES, 8), {layers}, nn.Linear(8, 1))",
            re.sub(r"WRAP\((.*)\)", wrap, _lines("$model = WRAP($net)", self.update.setup, self.optimizers.setup)),
            "torch.manual_seed(SEED + 1 + RANK)\nrandom.seed(SEED + RANK)",
            'everything = torch.from_numpy(np.loadtxt(DATA, delimiter=",", dtype="float32"))',
            "$table = everything[: WORLD * STEPS * BATCH]\n$held_out = everything[-16:]",
            self.data.setup,
            self.validation.setup,
            self.state.setup,
            self.library.setup,
            "$mixture = 1.0" * bool(self.library.value),
            self.stopping.setup,
            '$step = 0\n$total = 0.0\n$best = float("inf")',
            "$scale = 1.0" * (self.program["feedback"] == "each_epoch"),
            self.on_rank_0(*(output.setup for output in self.outputs)),
            self.load(),
            self.if_ddp("dist.barrier()"),
            'faults.point("setup")',
            self.restore(),
        )

    def restore(self) -> str:
        if not self.has_calls:
            return ""
        parts = {"data": self.data, "state": self.state, "library": self.library, "stopping": self.stopping}
        variables = {name: snippets.Snippet(save=f"${name}", load=f"${name} = part") for name in self.plain_variables()}
        variables |= {name: part for name, part in parts.items() if part.load and not part.added}
        items = ", ".join(f'"{name}": {part.save}' for name, part in variables.items())
        loads = (re.sub(r"\bpart\b", f'values["{name}"]', part.load) for name, part in variables.items())
        self.functions["get_variables"] = ("", f"return {{{items}}}")
        self.functions["set_variables"] = ("values", _lines(*loads))
        return _lines(
            "$session = lmres.session()",
            under(
                "if $session:",
                "accessors = types.SimpleNamespace(state_dict=$get_variables, load_state_dict=$set_variables)",
                '$session.add_state("variables", accessors)',
                *(f'$session.add_state("{name}", {part.added})' for name, part in parts.items() if part.added),
                "$step = $session.restore($step)",
            ),
            "" if self.data.value else _SKIP_BATCHES,
        )

    def plain_variables(self) -> list[str]:
        return [
            "total",
            "best",
            *["scale"] * (self.program["feedback"] == "each_epoch"),
            *["mixture"] * bool(self.library.value),
        ]

    def end_step(self, condition: str) -> str:
        flush = self.on_rank_0(*(output.flush for output in self.outputs))
        return under(f"if {condition}:", flush, "$session.end_step($step)") if self.has_calls else ""

    def name_folder(self) -> str:
        if not self.folder.value:
            return '$out = "out"'
        if self.is_ddp:
            return f"proposed = [{self.folder.value}]\ndist.broadcast_object_list(proposed)\n$out = proposed[0]"
        return f"$out = {self.folder.value}"

    def saved_parts(self) -> dict[str, snippets.Snippet]:
        parts = {"schedule": self.update, "second": self.optimizers}
        if self.is_complete:
            parts |= {"data": self.data, "state": self.state, "library": self.library, "stopping": self.stopping}
            if self.library.value:
                parts["mixture"] = snippets.Snippet(save="$mixture", load="$mixture = part")
        return {name: snippet for name, snippet in parts.items() if snippet.load}

    def checkpoint_files(self) -> str:
        return f'sorted(glob.glob(f"checkpoints/rank{{RANK}}*{self.format.value}"))'

    def save(self) -> str:
        items = {
            "model": "$net.state_dict()",
            "optimizer": "$optimizer.state_dict()",
            "epoch": "$step // STEPS",
            "best": "$best",
        }
        items |= {name: snippet.save for name, snippet in self.saved_parts().items()}
        if self.is_complete:
            items |= {"torch": "torch.get_rng_state()", "random": "random.getstate()"}
        number = "-{$step:04d}" * (self.checkpoint == "numbered")
        path = f'f"checkpoints/rank{{RANK}}{number}{self.format.value}"'
        draft = f'f"checkpoints/new{{RANK}}{self.format.value}"'
        write = self.format.save.replace("PATH", draft if self.is_complete else path)
        if self.is_complete:
            write += f"\nos.replace({draft}, {path})"
        if self.checkpoint == "numbered":
            write += f"\nfor outdated in {self.checkpoint_files()}[:-2]:\n    os.remove(outdated)"
        contents = under("contents = {", *(f'"{name}": {value},' for name, value in items.items()))
        body = _lines(contents, "}", 'os.makedirs("checkpoints", exist_ok=True)', write)
        return self.call("save_checkpoint", "", body)

    def load(self) -> str:
        if self.checkpoint == "none":
            return ""
        rest = []
        if self.is_complete:
            if not (self.data.value or self.has_calls):
                rest.append(_SKIP_BATCHES)
            if self.program["feedback"] == "each_epoch":
                rest.append(self.rescale())
            rest.append('torch.set_rng_state(saved["torch"])\nrandom.setstate(saved["random"])')
        return under(
            "if found:",
            self.format.load.replace("PATH", "found[-1]"),
            """
            $net.load_state_dict(saved["model"])
            $optimizer.load_state_dict(saved["optimizer"])
            $step = saved["epoch"] * STEPS
            $best = saved["best"]
            """,
            *(re.sub(r"\bpart\b", f'saved["{name}"]', part.load) for name, part in self.saved_parts().items()),
            *rest,
        )

    def rescale(self) -> str:
        return f"$scale = 1 + 0.1 * ({self.state.value})"

    def step(self) -> str:
        scaling = {"each_step": f"x = x * (1 + 0.1 * ({self.state.value}))", "each_epoch": "x = x * $scale", "none": ""}
        body = _lines(
            "ids, x, y = batch",
            scaling[self.program["feedback"]],
            "x = x * (1 + 0.1 * $mixture)" * bool(self.library.value),
            self.optimizers.step,
            self.update.step,
            "$step += 1\nvalue = loss.item()\n$total += value",
            self.state.step,
            self.library.step,
            'report(f"step {$step} loss {value:.7f} samples {ids.tolist()}")',
            self.on_rank_0(*(output.step for output in self.outputs)),
            'faults.point("step", $step)',
        )
        code = _lines(self.call_or_inline("train_step", "batch", body), self.end_step("$session and $step % STEPS"))
        if self.checkpoint == "on_signal":
            leave = under(f"if {self.on_any_rank('$interrupted')}:", self.save(), "sys.exit(0)")
            return _lines(code, leave)
        return code

    def epoch(self) -> str:
        score = "F.mse_loss(predictions, $held_out[:, -1:]).item()"
        if self.is_ddp and self.program["model"] == "batch_norm":  # the ranks must take the same decisions
            score = f"mean_of_ranks({score})"
        body = _lines(
            "$net.eval()",
            under("with torch.no_grad():", self.validation.epoch),
            f"""
            $net.train()
            score = {score}
            is_best = score < $best
            $best = min($best, score)
            statistic = {self.state.value}
            report(f"epoch {{epoch}} loss {{$total / STEPS:.7f}} score {{score:.7f}} statistic {{statistic:.7f}}")
            $total = 0.0
            """,
            self.update.epoch,
            self.library.epoch,
            _MIXTURE.format(self.library.value) * bool(self.library.value),
            self.stopping.epoch,
            self.rescale() * (self.program["feedback"] == "each_epoch"),
            self.on_rank_0(*(output.epoch for output in self.outputs[:2])),
            'faults.point("outputs", $step)',
            self.on_rank_0(*(output.epoch for output in self.outputs[2:])),
        )
        if self.is_complete or self.checkpoint == "incomplete":
            body = _lines(body, self.if_ddp("dist.barrier()"), self.save(), self.if_ddp("dist.barrier()"))
        body = _lines(body, 'faults.point("epoch", $step)', self.end_step("$session"))
        leave = f"if epoch >= {EPOCHS - 1} and {self.stopping.value}:\n    break" * bool(self.stopping.value)
        return _lines(self.call_or_inline("end_epoch", "epoch", body), leave)

    def loop(self) -> str:
        template = self.choose(snippets.LOOPS, self.program["loop"]).step
        slots = {
            "step": self.step(),
            "epoch": self.epoch(),
            "begin": self.data.epoch,
            "batches": self.data.value or f"itertools.islice($stream, STEPS{' - $step % STEPS' * self.has_calls})",
            "endless": "$stream",
            "break": "",
            "leave": "",
        }
        if self.data.value and "<endless>" in template:
            epochs = under("for epoch in itertools.count(first):", self.data.epoch, f"yield from {self.data.value}")
            self.functions["repeat_epochs"] = ("first", epochs)
            slots["endless"] = "$repeat_epochs($step // STEPS)"
        if self.stop_condition:
            slots["leave"] = "if $should_stop:\n    break"
            condition = self.on_any_rank(self.stop_condition) + " and $step % STEPS != 0" * self.has_calls
            slots["break"] = f"$should_stop = {condition}\n{slots['leave']}"
        code = fill(template, slots)
        if self.checkpoint == "on_exception":
            return _lines(under("try:", code), under("except Exception:", self.save(), "raise"))
        return code

    def end(self) -> str:
        finish = _lines(
            self.save() if self.checkpoint in ("on_signal", "on_exception") else "",
            self.stopping.end,
            self.on_rank_0('torch.save($net.state_dict(), f"{$out}/final.pt")'),
            'faults.point("end", $step)',
            self.on_rank_0(*(output.end for output in self.outputs)),
            'weights = b"".join(tensor.numpy().tobytes() for tensor in $net.state_dict().values())',
            'report(f"done after {$step} steps: best {$best:.7f} weights {hashlib.sha256(weights).hexdigest()[:16]}")',
        )
        if self.stop_condition:
            pause = _lines(
                'print("stopping early", file=sys.stderr)',
                "" if self.is_complete or self.checkpoint == "none" else self.save(),
                self.on_rank_0('os.remove("STOP")' * (self.program["fault"] == "stop_file")),
            )
            finish = _lines(under("if $should_stop:", pause), under("else:", finish))
        # Without lmres, gloo can hang at exit if one of its threads still holds the barrier.
        return _lines(finish, self.if_ddp("dist.barrier()\ntime.sleep(0.1)\ndist.destroy_process_group()"))

    def definitions(self) -> list[str]:
        structure = self.program["structure"]
        keyword = "nonlocal" if structure in ("main", "closures") else "global"
        functions = []
        for name, (parameters, body) in self.functions.items():
            assigned = ", ".join(sorted(set(re.findall(r"\$(\w+) \+?= ", body))))
            if structure == "class":
                functions.append(under(f"def {name}({', '.join(filter(None, ['self', parameters]))}):", body))
            else:
                functions.append(under(f"def {name}({parameters}):", assigned and f"{keyword} {assigned}", body))
        return functions

    def text(self) -> str:
        setup = self.setup()
        training = _lines(self.loop(), self.end())
        functions = self.definitions()
        structure = self.program["structure"]
        if structure == "class":
            methods = [under("def __init__(self):", setup), *functions, under("def fit(self):", training)]
            body = [under("class Trainer:", "\n\n".join(methods)), 'if __name__ == "__main__":\n    Trainer().fit()']
        elif structure in ("main", "closures"):
            main = under("def main():", "\n\n".join([*functions, setup, training]))
            body = [main, 'if __name__ == "__main__":\n    main()']
        else:
            body = [*functions, f"{setup}\n\n{training}"]

        helpers = {"on_any_rank": _ANY_RANK, "mean_of_ranks": _MEAN_OF_RANKS}
        parts = [
            *(snippet.definitions for snippet in (self.library, self.data, self.state, self.stopping, *self.outputs)),
            *(code for name, code in helpers.items() if any(name in part for part in body)),
            *body,
        ]
        return module_of(self.program, parts, owner="self." if structure == "class" else "")


def module_of(program: Program, parts: Iterable[str], owner: str = "") -> str:
    """Return a program with these parts, after the common head and its imports. ``owner`` replaces each ``$``."""
    head = _HEAD.format(seed=program.seed, epochs=program.epochs, steps=STEPS, batch=BATCH, features=FEATURES)
    code = "\n\n\n".join(_lines(part) for part in (head, *parts) if part).replace("$", owner)
    imports = [f"import {module}" for module in _MODULES.split() if re.search(rf"(?<![\w.]){module}\.", code)]
    return "\n".join([*imports, code, ""])


def source_of(program: Program) -> str:
    """Return the text of ``train.py``."""
    return _Writer(program).text()
