"""Import hooks for the Python processes that run under ``lmres run``.

The hooks intercept torchrun launches, and warn if a process starts to train without one.
"""

from __future__ import annotations

import contextlib
import functools
import os
import sys
from collections.abc import Callable, Container, Sequence
from types import ModuleType
from typing import TYPE_CHECKING

from lmres.adapters.interpose.imports import when_imported
from lmres.link.environment import ALONE_VARIABLE, find_launcher
from lmres.prefix.reports import RunRequest, send_to_supervisor
from lmres.system.collector import importing
from lmres.system.log_output import write_log_line

if TYPE_CHECKING:
    import subprocess

    from torch.distributed.launcher.api import LaunchConfig

SIGINT_WAIT_S = 600.0
_UNPROTECTED = "the training may run without protection"
_REPORTED_VARIABLE = "LMRES_BYPASS_REPORTED"
"""Set for workers whose launcher has already reported why they are unprotected, to avoid a second warning."""
_ADVICE = {
    "llamafactory": "set FORCE_TORCHRUN=1, so that LLaMA-Factory uses torchrun",
    "swift": "set NPROC_PER_NODE, so that ms-swift uses torchrun",
}
_DEFAULT_ADVICE = "use 'lmres run --alone -- python PROGRAM', or --nproc-per-node=P for P processes on each host"


def advice_for(names: Container[str]) -> str:
    """Return advice on how to protect a program that does not use torchrun.

    Args:
        names: The program's imported modules or the parts of its command name, used to recognize the framework.
    """
    for name, advice in _ADVICE.items():
        if name in names:
            return advice
    return _DEFAULT_ADVICE


def install() -> None:
    """Register the import hooks. This is called at interpreter startup."""
    request = RunRequest.from_env()
    launcher, _ = find_launcher(sys.orig_argv)
    if launcher in ("torchrun", "torch.distributed.run"):  # The time that this saves pays for lmres's own imports.
        torch_import = contextlib.ExitStack()
        torch_import.enter_context(importing())
        when_imported("torch.distributed.launcher.api", lambda _: torch_import.close(), "the agent may leak memory")
    when_imported("torch.distributed.launcher.api", functools.partial(_rewrite_launches, request), _UNPROTECTED)
    when_imported("torch.optim.optimizer", functools.partial(_warn_on_first_optimizer, request), _UNPROTECTED)
    when_imported("accelerate.utils.launch", _use_torchrun_for_single_process, _UNPROTECTED)
    when_imported("subprocess", _extend_sigint_wait, "Ctrl-C may lose the newest steps")


def _rewrite_launches(request: RunRequest, api: ModuleType) -> None:
    """Patch torch's ``launch_agent`` so that each launch is reconfigured to use lmres, if it can be."""
    original_launch_agent = api.launch_agent

    def launch_agent(config: LaunchConfig, entrypoint: object, words: list[object], **kwargs: object) -> object:
        with importing():
            from lmres.prefix.rewrite import rewrite_launch
            from lmres.prefix.unsupported import unsupported_reason

        launch = functools.partial(original_launch_agent, config, entrypoint, words, **kwargs)
        if reason := unsupported_reason(config, entrypoint):
            text = f"these workers run as under plain torchrun, and are not protected, because {reason}"
            if send_to_supervisor(request.socket, "bypass", text) is None:
                write_log_line(f"lmres: {text}")
            os.environ[_REPORTED_VARIABLE] = "1"
            return launch()

        with rewrite_launch(request, config, [str(entrypoint), *map(str, words)]):
            return launch()

    api.launch_agent = launch_agent  # type: ignore[attr-defined]


def _warn_on_first_optimizer(request: RunRequest, module: ModuleType) -> None:
    """Patch ``Optimizer.__init__`` to warn once that this process trains without protection.

    Workers started by lmres never install this hook, so any process that triggers it has bypassed lmres.
    """
    original_init = module.Optimizer.__init__

    @functools.wraps(original_init)
    def init_and_warn(*args: object, **kwargs: object) -> None:
        if module.Optimizer.__init__ is init_and_warn:
            module.Optimizer.__init__ = original_init

        advice = advice_for(sys.modules)
        text = f"{sys.argv[0]} trains without protection, because torchrun did not start it. To protect it, {advice}"
        if _REPORTED_VARIABLE not in os.environ:
            reply = send_to_supervisor(request.socket, "bypass", text)
            if reply is None and os.environ.get("LOCAL_RANK", "0") == "0":
                write_log_line(f"lmres: {text}")

        original_init(*args, **kwargs)

    module.Optimizer.__init__ = init_and_warn


def _use_torchrun_for_single_process(module: ModuleType) -> None:
    """Make a single-process ``accelerate launch`` exec torchrun.

    accelerate would otherwise start the process directly, and kill it 5 s after a signal.
    """
    original_prepare: Callable[[object], tuple[list[str], dict[str, str]]] = module.prepare_simple_launcher_cmd_env

    def prepare(args: object) -> tuple[list[str], dict[str, str]]:
        command, env = original_prepare(args)
        if command[0] == sys.executable and getattr(args, "num_machines", 1) == 1:
            sys.stdout.flush()
            os.execve(sys.executable, torchrun_argv(command[1:], "--standalone"), env | {ALONE_VARIABLE: "1"})
        return command, env

    module.prepare_simple_launcher_cmd_env = prepare  # type: ignore[attr-defined]


def torchrun_argv(python_args: Sequence[str], *options: str) -> list[str]:
    """Build the torchrun command line that runs a Python program as workers.

    Args:
        python_args: The arguments that would follow ``python``. They are placed after ``--``, so that torchrun does not
            interpret them.
        *options: Options for torchrun.
    """
    torchrun = [sys.executable, "-m", "torch.distributed.run", *options]
    if python_args[0] == "-m":
        return [*torchrun, "-m", "--", *python_args[1:]]
    return [*torchrun, "--", *python_args]


def _extend_sigint_wait(module: ModuleType) -> None:
    """Patch ``Popen`` to give a child launcher enough time to exit after Ctrl-C.

    ``subprocess.run`` normally kills its child after 0.25 s. An agent needs longer to save the training state, and then
    exits on its own.
    """
    original_init = module.Popen.__init__

    @functools.wraps(original_init)
    def patched_init(self: subprocess.Popen[bytes], *args: object, **kwargs: object) -> None:
        original_init(self, *args, **kwargs)
        if isinstance(self.args, (list, tuple)):
            launcher, _ = find_launcher(list(map(str, self.args)))
            if launcher:
                self._sigint_wait_secs = SIGINT_WAIT_S  # type: ignore[attr-defined]

    module.Popen.__init__ = patched_init
