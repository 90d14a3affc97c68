"""Give a launch a training of its own for as long as it runs, and record how it ends."""

import contextlib
import hashlib
import json
import os
import socket
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from lmres.errors import ConfigError, ExitCode
from lmres.gemini.files.layout import run_folder
from lmres.policy.paths import escaped
from lmres.prefix.choice import Rendezvous
from lmres.prefix.command import LaunchCommand, split_endpoint
from lmres.prefix.ledger import FOLDER, Ledger, read_trainings
from lmres.prefix.reports import Request, report
from lmres.prefix.run_ids import command_digest, command_inputs, explicit_id
from lmres.prefix.scheduler import Job
from lmres.prefix.trainings import Launch, Outcome, find_training, new_run_id
from lmres.rendezvous.agent.state_dir import default_state_dir
from lmres.rendezvous.handler import LmresHandler
from lmres.system.addresses import current_addresses, default_node_id, is_loopback, means_loopback
from lmres.system.log_output import say
from lmres.system.storage_url import is_url


class Registration:
    """Finds the final run id of a launch.

    Args:
        request: The options of ``lmres run``.
        command: What the launch asks for.
        job: What the scheduler says.
        chosen: The rendezvous, with the id that follows from the command alone.
    """

    def __init__(self, request: Request, command: LaunchCommand, job: Job, chosen: Rendezvous) -> None:
        self._supervisor = request.socket
        self._chosen = chosen
        is_single_node = chosen.size.total == 1
        self._launch = Launch(
            run_id=chosen.run_id,
            is_explicit=bool(explicit_id(request, command)),
            digest=command_digest(command.words),
            task=job.index if is_single_node and job.count > 1 else "",
            inputs=command_inputs(command),
            group=_group_names(request, command, chosen),
            command=request.socket,
            attempt=job.attempt,
        )
        self._is_exclusive = self._launch.is_explicit and is_single_node and job.count == 1

    def predicted(self) -> Rendezvous:
        """Return the rendezvous that a launch would get if no other one is running. Writes nothing."""
        path = self._shared_path()
        trainings = []
        if path is not None:
            with contextlib.suppress(OSError):
                trainings = read_trainings(path.read_bytes(), path)

        training = find_training(self._launch, trainings, running=())
        if training is not None:
            run_id = training.run_id
        else:
            run_id = new_run_id(self._launch, trainings)
        return replace(self._chosen, run_id=run_id)

    @contextlib.contextmanager
    def running(self) -> Iterator[Rendezvous]:
        """Yield the final rendezvous; the body runs the agent. Raises ConfigError."""
        with self._in_ledger() as run_id, _own_state_dir(replace(self._chosen, run_id=run_id)) as rendezvous:
            yield rendezvous

    @contextlib.contextmanager
    def _in_ledger(self) -> Iterator[str]:
        registered = None
        if self._chosen.directory:
            registered = self._begin()
        if registered is None:
            yield self._chosen.run_id
            return

        ledger, run_id = registered
        outcome: Outcome | None = "unfinished"
        try:
            self._report(ledger, run_id, outcome)
            yield run_id
            outcome = _good_outcome()
        except SystemExit as system_exit:
            if system_exit.code == ExitCode.BAD_CONFIGURATION:
                outcome = None
            elif not system_exit.code:  # a standby
                outcome = _good_outcome()
            raise
        finally:
            try:
                ledger.end(outcome)
            except (OSError, ConfigError) as error:
                say(f"lmres: failed to record the outcome of this run in {ledger.path}: {error}")
            ledger.close()
            self._report(ledger, run_id, outcome)

    def _report(self, ledger: Ledger, run_id: str, outcome: Outcome | None) -> None:
        report(self._supervisor, "training", json.dumps([str(ledger.path), run_id, outcome]))

    def _begin(self) -> tuple[Ledger, str] | None:
        path = self._shared_path()
        if path is not None:
            try:
                path.parent.mkdir(parents=True, exist_ok=True)
                return self._begin_in(path)
            except OSError as error:
                say(
                    f"lmres: cannot use the launch history {path} ({error}), so jobs that share this checkpoint "
                    "directory cannot be told apart. Give each job its own --id"
                )

        in_memory_path = report(self._supervisor, "ledger", self._chosen.run_id)
        if in_memory_path:
            try:
                return self._begin_in(Path(in_memory_path))
            except OSError as error:  # for example in another process namespace
                say(f"lmres: cannot read the launch history of this command ({error}); continuing without it")
        return None

    def _begin_in(self, path: Path) -> tuple[Ledger, str]:
        reply = report(self._supervisor, "earlier", str(path)) or ""
        launch = replace(self._launch, earlier=reply.splitlines())
        ledger = Ledger(path)
        try:
            run_id = ledger.begin(launch, is_exclusive=self._is_exclusive)
            return ledger, run_id
        except BaseException:
            ledger.close()
            raise

    def _shared_path(self) -> Path | None:
        directory = self._chosen.directory
        if not directory or is_url(directory):
            return None
        return run_folder(Path(directory, FOLDER), self._chosen.run_id).with_suffix(".json")


def _good_outcome() -> Outcome:
    if LmresHandler.has_stopped_itself:
        return "stopped"
    return "finished"


def _group_names(request: Request, command: LaunchCommand, chosen: Rendezvous) -> list[str]:
    """Return ``Launch.group``. A group of hosts is known by its store, whose host has several spellings."""
    if chosen.size.total == 1:
        return [os.urandom(8).hex()]

    first_endpoint, _, _ = chosen.endpoint.partition(";")
    host, port = split_endpoint(first_endpoint)
    if explicit_id(request, command):  # --id must also join hosts that reach the store by unrelated addresses
        return [str(port)]

    aliases = {host, *current_addresses(host)}
    if not means_loopback(host):
        aliases = {alias for alias in aliases if not is_loopback(alias)}
    return sorted(f"{alias}:{port}/{command.run_id}" for alias in aliases)


@contextlib.contextmanager
def _own_state_dir(chosen: Rendezvous) -> Iterator[Rendezvous]:
    """Keep two launches with one id on this host apart, as they are under plain torchrun."""
    node_id = chosen.conf.get("node_id") or default_node_id()
    state_dir = default_state_dir(run_id=chosen.run_id, node_id=node_id)
    digest = hashlib.sha256(bytes(state_dir)).hexdigest()[:32]
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as claim:
        try:
            claim.bind(f"\0lmres-state-{digest}")
        except OSError:
            if chosen.size.total == 1 and not chosen.directory:
                chosen = replace(chosen, run_id=f"{chosen.run_id}-{os.getpid()}")
            elif chosen.size.total > 1:
                conf = {"state_dir": escaped(f"{state_dir}-{os.getpid()}")}
                if "node_id" not in chosen.conf:
                    conf["node_id"] = f"{node_id[-100:]}-{os.getpid()}"
                chosen = replace(chosen, conf={**conf, **chosen.conf})
        yield chosen
