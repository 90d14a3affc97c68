"""Reserve a run id and a state directory for the duration of a launch, and record its outcome in the ledger."""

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
from lmres.gemini.files.mount import make_folder
from lmres.policy.paths import escape_dollars
from lmres.prefix.choice import RendezvousChoice
from lmres.prefix.command import LaunchCommand, split_endpoint
from lmres.prefix.ledger import LEDGER_DIR, Ledger, read_trainings
from lmres.prefix.reports import RunRequest, send_to_supervisor
from lmres.prefix.run_ids import command_digest, command_inputs, explicit_id
from lmres.prefix.scheduler import Job
from lmres.prefix.trainings import HostLaunch, Outcome, find_training, new_run_id
from lmres.rendezvous.agent.state_dir import default_state_dir
from lmres.rendezvous.handler import LmresHandler
from lmres.system.addresses import current_addresses, default_node_id, is_loopback, is_loopback_host
from lmres.system.log_output import write_log_line
from lmres.system.storage_url import is_url


class Registration:
    """Determines the final run id of a launch by consulting the launch ledger.

    Args:
        request: The options of ``lmres run``.
        command: The rendezvous options of the wrapped command.
        job: The scheduler's job.
        rendezvous: The preliminary settings, whose run id does not yet take earlier launches into account.
    """

    def __init__(self, request: RunRequest, command: LaunchCommand, job: Job, rendezvous: RendezvousChoice) -> None:
        self._supervisor_socket = request.socket
        self._rendezvous = rendezvous
        is_single_node = rendezvous.size.total == 1
        self._launch = HostLaunch(
            run_id=rendezvous.run_id,
            is_explicit=bool(explicit_id(request, command)),
            digest=command_digest(command.program_args),
            task=job.index if is_single_node and job.count > 1 else "",
            inputs=command_inputs(command),
            group=_group_names(request, command, rendezvous),
            command=request.socket,
            attempt=job.attempt,
        )
        self._is_exclusive = self._launch.is_explicit and not self._launch.task

    def predict(self) -> RendezvousChoice:
        """Return the settings that this launch would get if no other launch were running. Nothing is written."""
        path = self._shared_ledger_path()
        trainings = []
        if path is not None:
            with contextlib.suppress(OSError):
                trainings = read_trainings(path.read_bytes(), path)

        training = find_training(self._launch, trainings, running=())
        if training is not None:
            run_id = training.run_id
        else:
            run_id = new_run_id(self._launch, trainings)
        return replace(self._rendezvous, run_id=run_id)

    @contextlib.contextmanager
    def running(self) -> Iterator[RendezvousChoice]:
        """Register the launch, and yield its final settings. The caller runs the agent inside this context.

        Raises ConfigError if the ledger is invalid, or if another job is using the same explicit run id.
        """
        with self._ledger_entry() as run_id, _claim_state_dir(replace(self._rendezvous, run_id=run_id)) as rendezvous:
            yield rendezvous

    @contextlib.contextmanager
    def _ledger_entry(self) -> Iterator[str]:
        """Hold this launch's ledger entry, if any, and yield the run id. Record the outcome on exit."""
        registered = None
        if self._rendezvous.directory:
            registered = self._register()
        if registered is None:
            yield self._rendezvous.run_id
            return

        ledger, run_id = registered
        outcome: Outcome | None = "unfinished"
        try:
            self._report(ledger, run_id, outcome)
            yield run_id
            outcome = _clean_exit_outcome()
        except SystemExit as system_exit:
            if system_exit.code == ExitCode.BAD_CONFIGURATION:
                outcome = None
            elif not system_exit.code:  # a standby exits this way
                outcome = _clean_exit_outcome()
            raise
        finally:
            try:
                ledger.end(outcome)
            except (OSError, ConfigError) as error:
                write_log_line(f"lmres: failed to record the outcome of this run in {ledger.path}: {error}")
            ledger.close()
            self._report(ledger, run_id, outcome)

    def _report(self, ledger: Ledger, run_id: str, outcome: Outcome | None) -> None:
        send_to_supervisor(self._supervisor_socket, "training", json.dumps([str(ledger.path), run_id, outcome]))

    def _register(self) -> tuple[Ledger, str] | None:
        """Register in the shared ledger, or fall back to the supervisor's in-memory ledger.

        Returns:
            The open ledger and the final run id, or None if neither ledger is usable.
        """
        path = self._shared_ledger_path()
        if path is not None:
            try:
                make_folder(path.parent)
                return self._register_in(path)
            except OSError as error:
                write_log_line(
                    f"lmres: cannot use the launch history {path} ({error}), so jobs that share this checkpoint "
                    "directory cannot be told apart. Give each job its own --id"
                )

        in_memory_path = send_to_supervisor(self._supervisor_socket, "ledger", self._rendezvous.run_id)
        if in_memory_path:
            try:
                return self._register_in(Path(in_memory_path))
            except OSError as error:  # for example, the supervisor is in another PID namespace
                write_log_line(
                    f"lmres: cannot read the launch history of this command ({error}); continuing without it"
                )
        return None

    def _register_in(self, path: Path) -> tuple[Ledger, str]:
        reply = send_to_supervisor(self._supervisor_socket, "earlier", str(path)) or ""
        launch = replace(self._launch, earlier_run_ids=reply.splitlines())
        ledger = Ledger(path)
        try:
            run_id = ledger.begin(launch, is_exclusive=self._is_exclusive, hosts=self._rendezvous.size.total)
            return ledger, run_id
        except BaseException:
            ledger.close()
            raise

    def _shared_ledger_path(self) -> Path | None:
        directory = self._rendezvous.directory
        if not directory or is_url(directory):
            return None
        return run_folder(Path(directory, LEDGER_DIR), self._rendezvous.run_id).with_suffix(".json")


def _clean_exit_outcome() -> Outcome:
    if LmresHandler.has_stopped_itself:
        return "stopped"
    return "finished"


def _group_names(request: RunRequest, command: LaunchCommand, rendezvous: RendezvousChoice) -> list[str]:
    """Return the names by which the hosts of this launch recognize each other in the ledger (``HostLaunch.group``).

    A multi-node group is identified by its store endpoint, with one name for each alias of the store's host.
    """
    if rendezvous.size.total == 1:
        return [os.urandom(8).hex()]

    first_endpoint, _, _ = rendezvous.endpoint.partition(";")
    host, port = split_endpoint(first_endpoint)
    # With --id, hosts belong together even if they reach the store at unrelated addresses.
    if explicit_id(request, command):
        return [str(port)]

    aliases = {host, *current_addresses(host)}
    if not is_loopback_host(host):
        aliases = {alias for alias in aliases if not is_loopback(alias)}
    return sorted(f"{alias}:{port}/{command.run_id}" for alias in aliases)


@contextlib.contextmanager
def _claim_state_dir(rendezvous: RendezvousChoice) -> Iterator[RendezvousChoice]:
    """Claim the agent's state directory, and yield settings that avoid it if another launch on this host has it.

    This keeps two launches with the same run id independent, as they are under plain torchrun.
    """
    node_id = rendezvous.conf.get("node_id") or default_node_id()
    state_dir = default_state_dir(run_id=rendezvous.run_id, node_id=node_id)
    digest = hashlib.sha256(bytes(state_dir)).hexdigest()[:32]
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as claim:
        try:
            claim.bind(f"\0lmres-state-{digest}")
        except OSError:
            if rendezvous.size.total == 1 and not rendezvous.directory:
                rendezvous = replace(rendezvous, run_id=f"{rendezvous.run_id}-{os.getpid()}")
            elif rendezvous.size.total > 1:
                conf = {"state_dir": escape_dollars(f"{state_dir}-{os.getpid()}")}
                if "node_id" not in rendezvous.conf:
                    conf["node_id"] = f"{node_id[-100:]}-{os.getpid()}"
                rendezvous = replace(rendezvous, conf={**conf, **rendezvous.conf})
        yield rendezvous
