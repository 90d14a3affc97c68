"""Wait in each Python below ``lmres run`` for a launch, and report a training that begins without one."""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Callable, Container, Sequence
from types import ModuleType
from typing import TYPE_CHECKING

from lmres.adapters.interpose.imports import when_imported
from lmres.link.environment import ALONE_VARIABLE, launcher_in
from lmres.prefix.reports import Request, report
from lmres.system.log_output import say

if TYPE_CHECKING:
    import subprocess

SAVE_S = 600.0
_UNPROTECTED = "the training may run without protection"
_REPORTED = "LMRES_BYPASS_REPORTED"
"""Set for workers whose launcher has already said why they are not protected."""
_ADVICE = {
    "llamafactory": "set FORCE_TORCHRUN=1, so that LLaMA-Factory uses torchrun",
    "swift": "set NPROC_PER_NODE, so that ms-swift uses torchrun",
}
_AS_WORKER = "use 'lmres run --alone -- python PROGRAM', or --nproc-per-node=P for P processes on each host"


def advice_for(names: Container[str]) -> str:
    """Return how to protect a program that does not use torchrun. ``names``: its modules, or its command's words."""
    for name, advice in _ADVICE.items():
        if name in names:
            return advice
    return _AS_WORKER


def install() -> None:
    """Called when the interpreter starts."""
    request = Request.inherited()
    when_imported("torch.distributed.launcher.api", functools.partial(_rewrite_launches, request), _UNPROTECTED)
    when_imported("torch.optim.optimizer", functools.partial(_notice_training, request), _UNPROTECTED)
    when_imported("accelerate.utils.launch", _use_torchrun_for_one, _UNPROTECTED)
    when_imported("subprocess", _let_agents_save, "Ctrl-C may lose the newest steps")


def _rewrite_launches(request: Request, api: ModuleType) -> None:
    original_launch_agent = api.launch_agent

    def launch_agent(config: object, entrypoint: object, words: list[object], **kwargs: object) -> object:
        launch = functools.partial(original_launch_agent, config, entrypoint, words, **kwargs)
        if not isinstance(entrypoint, str):  # lmres does not attach to a function
            text = (
                "these workers are not protected, because torch starts them as a function. Remove --run-path, or pass "
                "a command to elastic_launch"
            )
            if report(request.socket, "bypass", text) is not None:
                os.environ[_REPORTED] = "1"
            return launch()

        from lmres.prefix.rewrite import rewritten

        with rewritten(request, config, [entrypoint, *map(str, words)]):
            return launch()

    api.launch_agent = launch_agent  # type: ignore[attr-defined]


def _notice_training(request: Request, module: ModuleType) -> None:
    """No worker has this hook, so a process that makes an optimizer trains without lmres."""
    original_init = module.Optimizer.__init__

    @functools.wraps(original_init)
    def init_and_warn(*args: object, **kwargs: object) -> None:
        if module.Optimizer.__init__ is init_and_warn:
            module.Optimizer.__init__ = original_init

        advice = advice_for(sys.modules)
        text = f"{sys.argv[0]} trains without protection, because torchrun did not start it. To protect it, {advice}"
        if _REPORTED not in os.environ:
            reply = report(request.socket, "bypass", text)
            if reply is None and os.environ.get("LOCAL_RANK", "0") == "0":
                say(f"lmres: {text}")

        original_init(*args, **kwargs)

    module.Optimizer.__init__ = init_and_warn


def _use_torchrun_for_one(module: ModuleType) -> None:
    """``accelerate launch`` starts a single process by itself, and kills it 5 s after a signal. Become torchrun."""
    original_prepare: Callable[[object], tuple[list[str], dict[str, str]]] = module.prepare_simple_launcher_cmd_env

    def prepare(args: object) -> tuple[list[str], dict[str, str]]:
        command, env = original_prepare(args)
        if command[0] == sys.executable and getattr(args, "num_machines", 1) == 1:
            sys.stdout.flush()
            os.execve(sys.executable, torchrun_for(command[1:], "--standalone"), env | {ALONE_VARIABLE: "1"})
        return command, env

    module.prepare_simple_launcher_cmd_env = prepare  # type: ignore[attr-defined]


def torchrun_for(words: Sequence[str], *options: str) -> list[str]:
    """Return the command that starts ``python WORDS`` as workers. After ``--``, torchrun leaves the words alone."""
    torchrun = [sys.executable, "-m", "torch.distributed.run", *options]
    if words[0] == "-m":
        return [*torchrun, "-m", "--", *words[1:]]
    return [*torchrun, "--", *words]


def _let_agents_save(module: ModuleType) -> None:
    """After Ctrl-C, ``subprocess.run`` kills its child within 0.25 s. An agent ends by itself, when it has saved."""
    original_init = module.Popen.__init__

    @functools.wraps(original_init)
    def patched_init(self: subprocess.Popen[bytes], *args: object, **kwargs: object) -> None:
        original_init(self, *args, **kwargs)
        if isinstance(self.args, (list, tuple)):
            launcher, _ = launcher_in(list(map(str, self.args)))
            if launcher:
                self._sigint_wait_secs = SAVE_S  # type: ignore[attr-defined]

    module.Popen.__init__ = patched_init
