"""The ``lmres run`` process, which runs the user's command and warns if no launch reaches the plugin.

Wrapper processes between the supervisor and the agent may die from a signal, or turn the agent's exit code into 1. The
supervisor therefore signals the agent directly and waits for it too. In both cases, it returns the agent's exit code.
"""

import contextlib
import ctypes
import json
import os
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Sequence
from pathlib import Path

from lmres.errors import ConfigError
from lmres.link.environment import BOOTSTRAP_DIR, PTH_VARIABLE, RUN_VARIABLE, bootstrap_env
from lmres.prefix.hook import advice_for
from lmres.prefix.reports import MAX_MESSAGE_BYTES, SOCKET_TIMEOUT_S, RunRequest, peer_pid
from lmres.rendezvous.workers.proctree import ProcessInfo, read_process, still_alive
from lmres.rendezvous.workers.threads import read_status
from lmres.system.container import STORE_VARIABLE, store_ends_with_agent
from lmres.system.linux import JOB_SIGNALS, PR_SET_PDEATHSIG, memfd_create, take_pending_signal
from lmres.system.log_output import write_log_line
from lmres.system.time_limit import TimeLimit

WARN_AFTER_S = 60.0
"""Seconds without a launch after which a warning is logged. It is no error, as a script may still be preparing data."""
POLL_S = 0.05
_REMOTE_LAUNCH_ADVICE = (
    "If torchrun runs in a container, over ssh or in another Python, put 'lmres run --' before it there"
)


class Supervisor:
    """Runs a command with the ``lmres run`` hooks enabled, and propagates signals and the exit code.

    The main thread waits for signals, while a background thread answers messages from the command's processes.
    """

    def __init__(self, request: RunRequest) -> None:
        self._request = request
        self._outcomes: dict[str, dict[str, str | None]] = {}  # by ledger path, then by run id
        self._memory_ledgers: dict[str, int] = {}  # file descriptors, by run id
        self._trains_alone = False
        self._agents: list[ProcessInfo] = []
        self._runs: dict[ProcessInfo, str] = {}
        self._agent_exit_code: int | None = None
        self._shown_warnings: set[str] = set()

    def run(self, command: Sequence[str]) -> int:
        """Run the command, and wait until it and all of its local agents have exited.

        Returns:
            The command's exit code, or 128 + N if signal N killed it. If the command was killed or exited with 1, a
            failure code reported by the agent takes precedence.

        Raises:
            ConfigError: If the command cannot be started.
        """
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
            listener.bind(f"\0{self._request.socket}")
            listener.listen()
            previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, JOB_SIGNALS)
            child = self._start(command, previous_mask)
            threading.Thread(target=self._serve, args=(listener.dup(),), daemon=True).start()

        name_parts = Path(command[0]).name.split("-")
        advice = f"If the command does not use torchrun, {advice_for(name_parts)}. {_REMOTE_LAUNCH_ADVICE}"
        launch_limit = TimeLimit(WARN_AFTER_S)
        while child.poll() is None or any(map(still_alive, self._agents)):
            received = take_pending_signal(JOB_SIGNALS)
            if received is None:
                time.sleep(POLL_S)
            else:
                self._forward_signal(child, received)
            if not self._agents and not self._shown_warnings and launch_limit.is_expired():
                self._warn_once(f"after {WARN_AFTER_S:.0f} s torchrun has started no workers on this host. {advice}")

        code = child.returncode
        if not self._agents and not self._shown_warnings and code >= 0:
            self._warn_once(f"torchrun started no workers on this host, so nothing was protected here. {advice}")
        if code == 0:
            self._close_trainings()

        if self._agent_exit_code is not None and (code < 0 or code == 1):
            return self._agent_exit_code
        if code < 0:
            return 128 - code
        return code

    def _forward_signal(self, child: subprocess.Popen[bytes], received: signal.struct_siginfo) -> None:
        """Forward a signal sent by another process. Signals from the terminal already reach the command directly."""
        is_from_kernel = received.si_code > 0
        if is_from_kernel:
            return
        for pid in self._signal_targets(child, received.si_signo):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, received.si_signo)

    def _signal_targets(self, child: subprocess.Popen[bytes], signum: int) -> set[int]:
        """Return the pids to forward a signal to, which are normally the command and the live agents.

        If the command traps SIGUSR1 or SIGUSR2, it alone receives that signal and decides what to do.
        """
        agents = {agent.pid for agent in self._agents if still_alive(agent)}
        if child.returncode is not None:
            return agents
        if signum in (signal.SIGUSR1, signal.SIGUSR2):
            caught_mask = int(read_status(child.pid, child.pid).get("SigCgt", "0"), 16)
            if caught_mask & (1 << (signum - 1)):
                return {child.pid}
        return agents | {child.pid}

    def _close_trainings(self) -> None:
        """Close the command's ledger entries if all have finished, so that its next invocation starts new runs."""
        from lmres.prefix.ledger import Ledger  # not at the top, where it would delay the job's start

        for outcomes in self._outcomes.values():
            if any(outcome != "finished" for outcome in outcomes.values()):
                return

        for path, outcomes in self._outcomes.items():
            try:
                with contextlib.closing(Ledger(Path(path))) as ledger:
                    ledger.close_trainings(outcomes)
            except FileNotFoundError:
                continue  # the command has removed its checkpoints
            except (OSError, ConfigError) as error:
                self._warn_once(f"the command succeeded, but recording that in {path} failed: {error}")

    def _start(self, command: Sequence[str], mask: set[int | signal.Signals]) -> subprocess.Popen[bytes]:
        """Start the command with the hooks enabled and the given signal mask. It is killed if the supervisor dies."""
        env = bootstrap_env({**os.environ, RUN_VARIABLE: self._request.encode(), PTH_VARIABLE: BOOTSTRAP_DIR})
        if store_ends_with_agent():  # the agent cannot detect this with the supervisor among its ancestors
            env[STORE_VARIABLE] = "1"
        prctl = ctypes.CDLL(None).prctl

        def preexec() -> None:
            prctl(PR_SET_PDEATHSIG, int(signal.SIGKILL), 0, 0, 0)
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

        try:
            return subprocess.Popen(command, env=env, close_fds=False, preexec_fn=preexec)  # noqa: PLW1509
        except OSError as error:
            advice = "specify a program, such as torchrun, python or bash, followed by its arguments"
            raise ConfigError(f"the command {command[0]!r} cannot be started: {error.strerror}; {advice}") from error

    def _warn_once(self, text: str) -> None:
        if text not in self._shown_warnings:
            self._shown_warnings.add(text)
            write_log_line(f"lmres: {text}")

    def _serve(self, listener: socket.socket) -> None:
        while True:
            connection, _ = listener.accept()
            with connection, contextlib.suppress(OSError):  # the peer has exited, or belongs to another user
                connection.settimeout(SOCKET_TIMEOUT_S)
                sender = read_process(peer_pid(connection))
                kind, _, text = connection.recv(MAX_MESSAGE_BYTES).decode(errors="replace").partition(" ")
                connection.send(self._handle_message(kind, text, sender).encode())

    def _handle_message(self, kind: str, text: str, sender: ProcessInfo | None) -> str:
        """Handle one message from ``send_to_supervisor``, and return the reply."""
        match kind:
            case "launch" if sender is not None:
                self._agents = [*self._agents, sender]
                self._agent_exit_code = None
                return "again" if len(self._agents) > 1 else ""
            case "training":
                path, run_id, outcome = json.loads(text)
                outcomes = self._outcomes.setdefault(path, {})
                outcomes[run_id] = outcome
                if outcome is None:  # a refused launch did not use its ledger entry
                    del outcomes[run_id]
            case "earlier":
                return "\n".join(self._outcomes.get(text, ()))
            case "ledger":
                if text not in self._memory_ledgers:
                    self._memory_ledgers[text] = memfd_create("lmres-launches")
                return f"/proc/{os.getpid()}/fd/{self._memory_ledgers[text]}"
            case "alone":
                self._trains_alone = True
            case "is-alone" if self._trains_alone:
                return "yes"
            case "run" if sender is not None:
                self._runs[sender] = text
            case "exit" if text.isdecimal() and int(text) != 0:
                self._agent_exit_code = int(text)
            case "bypass":
                self._warn_once(text)
            case "where":
                for agent, run in reversed(self._runs.items()):
                    if still_alive(agent):
                        return run
        return ""
