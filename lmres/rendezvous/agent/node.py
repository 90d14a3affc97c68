"""The agent's interface to torch's main thread: join a worker group, poll for the next action, and shut down.

``ControlLoop`` owns the background threads, and the main thread reads their results from it.
"""

import atexit
import contextlib
import functools
import logging
import os
from dataclasses import replace
from pathlib import Path

from msgspec import structs
from torch.distributed.elastic.rendezvous import RendezvousInfo, RendezvousStoreInfo

from lmres.errors import ConfigError, ExitCode
from lmres.gemini.files.storage_path import to_storage_path
from lmres.link.environment import COMMAND_PORT_VARIABLE, KEY_FILES_VARIABLE
from lmres.policy.schema import Policy
from lmres.rendezvous.agent.access import AccessMonitor
from lmres.rendezvous.agent.connect import StoreConnection, connect, new_incarnation
from lmres.rendezvous.agent.context import Extensions, HistorySink, MetricsSink
from lmres.rendezvous.agent.control.closing import AT_EXIT, run_cleanup_steps
from lmres.rendezvous.agent.control.components import Components
from lmres.rendezvous.agent.control.loop import ControlLoop
from lmres.rendezvous.agent.event_log import EventLog
from lmres.rendezvous.agent.launch_check import LaunchCheck, UnequalHostsCheck
from lmres.rendezvous.agent.launch_description import describe_launch, write_launch_record
from lmres.rendezvous.agent.lifecycle import AgentState, Lifecycle
from lmres.rendezvous.agent.run_lock import BucketRunLock, RunLock, agree_on_job_names
from lmres.rendezvous.agent.secret import choose_secret
from lmres.rendezvous.agent.site.check import SiteCheck
from lmres.rendezvous.agent.state_dir import StateDir, default_state_dir, write_private_json
from lmres.rendezvous.agent.vault_supervisor import durable_directory
from lmres.rendezvous.launch_record import LaunchRecord
from lmres.rendezvous.options import AgentOptions
from lmres.rendezvous.protocol.codec import to_plain
from lmres.rendezvous.protocol.control_cycle import AgentExit, CycleInputs, CycleOutcome, StopWorkers
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner.preemption import has_stopped_itself, preempted_nodes
from lmres.rendezvous.protocol.records import Formed
from lmres.rendezvous.protocol.view import StoreView
from lmres.rendezvous.torch_agent import WorkerSpec, completed_barrier_store
from lmres.rendezvous.workers.slow_exit import ExitOutcome
from lmres.rendezvous.workers.standard_input import StandardInput
from lmres.rendezvous.workers.task_variables import HOSTS_VARIABLE, ROLE_VARIABLE
from lmres.store.address import with_secret_file
from lmres.system.addresses import default_node_id, gloo_interface, interface_of, is_loopback_host
from lmres.system.listen import ANY_PORT
from lmres.system.user_secret import restore_user_secret

log = logging.getLogger("lmres")

_HISTORY_TIMEOUT_S = 5.0
_HURRIED_HISTORY_TIMEOUT_S = 1.0
"""How long an exiting agent waits to record the end of its job: normally, and after a signal or an outage."""
_GLOO_VARIABLE = "GLOO_SOCKET_IFNAME"
SINGLE_HOST_WARNING = ", so no recovery is possible while this host is lost (see store_type=etcd)"


class AgentNode:
    """The agent of one node, as the rendezvous handler uses it. Torch's main thread calls the public methods.

    Args:
        options: The agent's launch options.
        policy: The user's policy, or None if none was given.
        extensions: Hooks for metrics, notifications and quorum mode.
    """

    _loop: ControlLoop
    """Created by ``start``, like the next two. ``Lifecycle.has_loop`` tells whether it exists yet."""
    _access: AccessMonitor
    _site: SiteCheck
    _worker_spec: WorkerSpec
    _launch: LaunchRecord

    def __init__(self, options: AgentOptions, policy: Policy | None, extensions: Extensions) -> None:
        options = replace(options, store=structs.replace(options.store, follows_new_store=True))
        self.options = options
        self.policy = options.effective_policy(policy)
        self.node_id = options.node_id or default_node_id()
        state_dir = options.state_dir or default_state_dir(run_id=options.run_id, node_id=self.node_id)
        self._locked_state_dir = StateDir(Path(state_dir))
        self.state_dir = self._locked_state_dir.path
        if options.restart_context_path is not None:
            self.context_path = Path(options.restart_context_path)
        else:
            self.context_path = self.state_dir / "restart_context.json"
        events_path = self.state_dir / "events.jsonl"
        self.events = EventLog(
            events_path,
            run_id=options.run_id,
            node_id=self.node_id,
            ensure_directory=self._locked_state_dir.ensure_exists,
        )
        self.events.copy_log()

        self._user_policy = policy
        self._connection: StoreConnection | None = None
        self._extensions = extensions
        self._run_lock: RunLock | BucketRunLock | None = None
        self._shared_secret_file: str | None = None
        self._metrics: MetricsSink | None = None
        self._history: HistorySink | None = None
        self._launch_check: LaunchCheck | None = None
        self._unequal_hosts_check = UnequalHostsCheck()
        self._standard_input = StandardInput()
        self._chooses_gloo_interface = options.max_nodes > 1 and not os.environ.get(_GLOO_VARIABLE)
        self._usable_agents: tuple[str, ...] = ()
        self._lifecycle = Lifecycle(self.policy.recovery.leave_within_s)
        if (notifier := extensions.notifier) is not None:
            self.events.add_listener(lambda event: notifier.add_event(event, self._run_token))

    @property
    def generation(self) -> int:
        """The generation of the most recently started workers, or 0 before the first start."""
        if not self._lifecycle.has_loop:
            return 0
        return self._loop.workers.generation

    @property
    def has_stopped_early(self) -> bool:
        """Whether the program stopped itself well before its last step, so that the next job must resume it."""
        return self._lifecycle.has_loop and has_stopped_itself(self._loop.context.agent.view)

    @property
    def _run_token(self) -> str:
        """The run's ``RunConfig.token``, or an empty string until that record has been read."""
        if not self._lifecycle.has_loop:
            return ""
        config = self._loop.context.agent.view.config
        return config.token if config is not None else ""

    def start(self, worker_spec: WorkerSpec) -> None:
        """Connect to the store and start the threads. Raises ConfigError or StoreLost."""
        options = self.options
        self._worker_spec = worker_spec
        self.events.set_torch_handler(worker_spec.event_handler)
        # Set first, so that the store process and the guardian inherit the variable too.
        os.environ["LMRES_RUN_ID"] = options.run_id
        state_dir = self.state_dir
        self._launch = describe_launch(options, self._user_policy, worker_spec, node_id=self.node_id)
        write_launch_record(self._launch, state_dir)
        directory = durable_directory(self.policy)
        secrets = choose_secret(options.store, max_nodes=options.max_nodes, checkpoint_dir=directory)
        self._shared_secret_file = secrets.shared_file
        connection = connect(
            options,
            client_id=new_incarnation(),
            state_dir=state_dir,
            heartbeat_timeout_s=self.policy.heartbeat.full_timeout_s,
            secrets=secrets,
            job_hosts=self._extensions.job_hosts,
        )
        if (earlier := self._connection) is not None and earlier.server is not None and earlier.server.poll() is None:
            connection = replace(
                connection, server=earlier.server, store_exits_with_agent=earlier.store_exits_with_agent
            )
        self._connection = connection
        self._access = AccessMonitor(connection, is_automatic=options.store.finds_secret)
        self._lock_run(connection, directory)
        if options.launch_group is not None and options.max_nodes > 1:
            self._launch_check = LaunchCheck(
                connection.store.clone(),
                options,
                node_id=self.node_id,
                workers=worker_spec.local_world_size,
                arguments=() if worker_spec.launch is None else tuple(worker_spec.launch.args[1:]),
            )
            self._launch_check.begin(self.policy.heartbeat.interval_for(self.options.min_nodes))

        self._site = SiteCheck(
            options,
            connection,
            node_id=self.node_id,
            state_dir=state_dir,
            directory=directory,
            wake=self._lifecycle.wake,
        )
        self._site.run(self.events, heartbeat_timeout_s=self.policy.heartbeat.full_timeout_s)

        self._lifecycle.enter(AgentState.STARTING)
        self._log_startup(connection)
        if self._metrics is None:
            self._metrics = self._extensions.start_metrics(self.node_id, connection.address)
            if self._metrics is not None:
                self.events.add_listener(self._metrics.add_event)
        if directory is not None and self._extensions.start_history is not None:
            self._history = self._extensions.start_history(directory, connection.store.clone())
            self.events.add_listener(self._history.add_event)
        if self._chooses_gloo_interface:
            worker_spec = _set_gloo_interface(worker_spec, connection.address)

        build = functools.partial(
            Components,
            options,
            self._user_policy,
            self._lifecycle,
            connection,
            site=self._site,
            state_dir=state_dir,
            events=self.events,
            worker_spec=worker_spec,
            launch=self._extensions.launch,
        )
        self._loop = ControlLoop(build)
        atexit.register(self.close, AT_EXIT)
        self._loop.start(self._on_cycle)

    def record_worker_log_dir(self, log_dir: str | None) -> None:
        """Tell ``lmres report`` where torch keeps the workers' output."""
        if log_dir != self._launch.worker_log_dir:
            self._launch = structs.replace(self._launch, worker_log_dir=log_dir)
            write_launch_record(self._launch, self.state_dir)

    def _lock_run(self, connection: StoreConnection, directory: str | None) -> None:
        """Keep other jobs from writing this run's checkpoints. Raises ConfigError if one already does."""
        if directory is None or self._run_lock is not None:
            return

        def on_lost(error: ConfigError) -> None:
            (self._loop if self._lifecycle.has_loop else self._lifecycle).fail(error)

        names = agree_on_job_names(connection.store, self.options)
        path = to_storage_path(directory)
        if isinstance(path, Path):
            self._run_lock = RunLock(path, self.options, names, on_lost)
        else:
            self._run_lock = BucketRunLock(path, self.options.run_id, names, self.node_id, on_lost)
        atexit.register(self._run_lock.release)
        self._run_lock.acquire()

    def _log_startup(self, connection: StoreConnection) -> None:
        options = self.options
        store_role = ""
        if connection.server is not None:
            store_role = f"; it hosts the store at {options.endpoint} (pid {connection.server.pid})"
            if options.max_nodes > 1 and not is_loopback_host(options.host):
                store_role += SINGLE_HOST_WARNING
        if options.store.finds_secret and connection.secret_file is not None:
            store_role = f"; its secret is in {connection.secret_file}{store_role}"
        log.info("this agent is %s; its events are in %s%s", self.node_id, self.state_dir / "events.jsonl", store_role)

    def _on_cycle(self, outcome: CycleOutcome, inputs: CycleInputs) -> None:
        """Forward the result of a control cycle to the access monitor and the extensions."""
        agent = self._loop.context.agent
        view = agent.view
        self._access.on_cycle(agent, inputs.now_ms)
        if self._history is not None and not view.is_over and inputs.leave is None:  # one writer at the end, not all
            self._history.set_writer(agent.cache.registered and agent.cache.decider_index() == 0)
        if self._metrics is not None:
            if outcome.slot is None or outcome.group is None:
                slot = outcome.slot
            else:
                slot = outcome.group
            self._metrics.add_cycle(outcome, inputs, slot)
            self._metrics.set_reports_state(agent.cache.registered and agent.cache.decider_index() == 0)

        notifier = self._extensions.notifier
        if notifier is None:
            return

        def peer_addresses() -> dict[str, tuple[str, int]]:
            return {peer.node_id: (peer.address, peer.pulse_port) for peer in agent.cache.peers()}

        notifier.set_peers(view.memoize("ports", peer_addresses))
        wait_reason = outcome.waiting_for if outcome.alert else ""
        notifier.add_wait(wait_reason, view.generation, self._run_token, needs_standby=outcome.needs_standby)
        usable = view.memoize("usable", lambda: usable_agents(view))
        if usable != self._usable_agents:
            self._usable_agents = usable
            notifier.add_agents(usable, self.options.min_nodes, self._run_token)

    def next_group(self, restarts_left: int | None) -> RendezvousInfo | AgentExit:
        """Block until a new worker group that includes this node has formed, or until the agent must exit."""
        self._report_torch_restart()
        while True:
            group = self._await_group(restarts_left)
            if not (isinstance(group, AgentExit) and group.starts_over):
                return group
            self._start_over(group.reason)

    def _start_over(self, reason: str) -> None:
        """Replace all components, which belong to a run that the store no longer has, and join the store's run."""
        log.warning("%s; this agent starts over to join the run at %s", reason, self.options.endpoint)
        self._close_loop("starting over")
        if self._launch_check is not None:
            self._launch_check.close()
        notice = self._lifecycle.preemption_notice
        self._lifecycle = Lifecycle(self.policy.recovery.leave_within_s)
        self._lifecycle.preemption_notice = notice
        self.start(self._worker_spec)

    def _await_group(self, restarts_left: int | None) -> RendezvousInfo | AgentExit:
        with self._loop.waiting_for_group(restarts_left) as wait:
            while True:
                if (agent_exit := self._loop.pending_exit()) is not None:
                    return agent_exit
                self._compare_launches()
                match self._loop.outcome:
                    case CycleOutcome(plan=Plan() as plan, formed=Formed() as formed, slot=int(slot)):
                        if (
                            plan.generation == formed.generation > self.generation
                            and self._loop.generations.has_code_for(plan)
                        ):
                            return self._join_group(plan, formed, slot)
                wait(1.0)

    def _compare_launches(self) -> None:
        """Raise ConfigError if another host of this launch chose a different run. Checked until the first plan."""
        if self._launch_check is None:
            self._unequal_hosts_check.poll(self._loop.context.agent.view)
            return
        if self._loop.context.agent.view.generation:
            self._launch_check.close()
            self._launch_check = None
        else:
            self._launch_check.poll()

    def next_action(self) -> bool | AgentExit:
        """Decide what torch must do next. Called on each of torch's polls, and may block briefly.

        Returns:
            False to keep polling, True if the old workers are gone and torch must call ``next_group`` again, or an
            ``AgentExit`` if the agent must exit.
        """
        self._loop.wait_for_action()
        workers = self._loop.workers
        agent_exit = self._loop.pending_exit()
        outcome = self._loop.outcome
        if workers.unkillable:
            pids = ", ".join(map(str, workers.unkillable))
            if workers.exit_outcome is ExitOutcome.STUCK_LIKE_PEERS:
                reason = (
                    f"killed workers do not exit on this node (pid {pids}), nor on most other nodes; check what the"
                    " nodes share, such as a network file system"
                )
                return AgentExit(exit_code=int(ExitCode.INFRASTRUCTURE_LOST), reason=reason)
            reason = f"worker processes on this node cannot be killed (pid {pids}), so the node is unhealthy"
            generation = None
            if outcome is not None and outcome.plan is not None:
                generation = outcome.plan.generation  # May be newer than the workers' generation.
            cause = self._loop.context.make_cause("node_unhealthy", reason)
            workers.faults.add(cause, generation=generation, is_healthy=False)
            return AgentExit(exit_code=int(ExitCode.QUARANTINED), reason=reason)

        stop_command = outcome.find_command(StopWorkers) if outcome is not None else None
        must_stop = stop_command is not None and stop_command.generation == workers.generation
        if agent_exit is not None and (agent_exit.exit_code != 0 or must_stop):
            workers.stop()
            if workers.alive:
                return False
            workers.expose_exit_codes()  # The workers are gone, so torch has nothing to stop.
            return agent_exit.starts_over or agent_exit

        if outcome is None or not must_stop or workers.alive:
            return False
        if outcome.status == "ended":  # The run is over, but this agent is still saving the training state.
            return False
        workers.expose_exit_codes()
        # The node that the plan charges with the failure returns False, so that torch sees the failed worker and
        # consumes one of its restarts.
        return not (outcome.uses_restart and workers.has_failure)

    def leave_on_signal(self, name: str) -> bool:
        """Handle a termination signal. Safe to call from a signal handler.

        Returns:
            True if the agent will save the training state and then exit by itself, False if it must exit now.
        """
        if self._lifecycle.has_loop:
            self._loop.workers.set_stop_signal(name)
        return self._lifecycle.on_signal(name)

    def close(self, torch_state: str) -> None:
        """Leave the run and stop everything that this agent started. Idempotent, bounded in time, never raises."""
        if self._lifecycle.state not in (AgentState.RUNNING, AgentState.WAITING):
            return
        if self._extensions.notifier is not None:
            self._extensions.notifier.wait_for_claims()
        self._close_loop(torch_state)
        run_cleanup_steps(self._close_metrics, self.events.close)
        if self._run_lock is not None:
            self._run_lock.release()

    def _close_loop(self, torch_state: str) -> None:
        history = self._history
        has_time = self._loop.context.agent.view.is_over and self._lifecycle.preemption_notice is None
        timeout_s = _HISTORY_TIMEOUT_S if has_time else _HURRIED_HISTORY_TIMEOUT_S
        if history is not None:
            history.finish(timeout_s)
        self._loop.close(torch_state)
        if history is not None:
            run_cleanup_steps(lambda: history.close(timeout_s))

    def _close_metrics(self) -> None:
        if self._metrics is not None:
            self._metrics.close()

    def _join_group(self, plan: Plan, formed: Formed, slot: int) -> RendezvousInfo:
        """Prepare the environment and the components for the workers that torch starts next.

        Args:
            plan: The plan of the new generation.
            formed: The record with the group's master address and port.
            slot: This node's slot, relative to its group.
        """
        context = self._loop.context
        self._locked_state_dir.ensure_exists()
        restore_user_secret(context.secret_file, context.secret)
        self._write_restart_context(plan, slot)
        if self.generation:
            self._standard_input.rewind()

        env = self._worker_env(plan, slot)
        os.environ.update(env)
        if self.options.slot_variables:
            node_ids_are_hostnames = self.node_id == os.environ.get("SLURMD_NODENAME")
            if node_ids_are_hostnames:
                env[HOSTS_VARIABLE] = ",".join(node.node_id for node in plan.active)
            else:
                env[HOSTS_VARIABLE] = formed.master_address
        if plan.group is not None:
            store = with_secret_file(self.options.store, context.secret_file)
            env |= self._extensions.replica_env(store, context.me.address, plan, context.me.other_addresses)
        else:
            env |= self._role_env(plan)
            if self.options.master_port is not None:
                env[COMMAND_PORT_VARIABLE] = str(self.options.master_port)
        self._loop.generations.begin(plan, slot, env)

        node_rank = context.first_rank(plan) // context.local_world_size + slot
        num_nodes = context.world_nodes(plan)
        master = RendezvousStoreInfo(formed.master_address, formed.master_port)
        return RendezvousInfo(completed_barrier_store(num_nodes), node_rank, num_nodes, master)

    def _worker_env(self, plan: Plan, slot: int) -> dict[str, str]:
        step = str(plan.recovery_step)
        recoveries = str(plan.generation - 1)
        env = {}
        if self._loop.context.attaches_to_workers:
            env["LM_RESILIENCY_TORCHRUN_ADAPTER_ATTACHED"] = "1"
        # Gloo uses the kernel's ports too, so it could not connect to the address that the site check has given up.
        needs_interface = self._chooses_gloo_interface and self._site.has_moved and self.options.ports == ANY_PORT
        if needs_interface and (interface := interface_of(self._site.address)):
            env[_GLOO_VARIABLE] = interface
        return env | {
            "LMRES_RUN_ID": self.options.run_id,
            "LMRES_NODE_ID": self.node_id,
            KEY_FILES_VARIABLE: "\n".join(filter(None, (self._loop.context.secret_file, self._shared_secret_file))),
            "LMRES_GENERATION": str(plan.generation),
            "LMRES_SLOT": str(plan.first_slot + slot),
            "LMRES_RESUME_STEP": step,
            "LMRES_STATE_DIR": str(self.state_dir),
            "LMRES_RESTART_CONTEXT": str(self.context_path),
            "LM_RESILIENCY_TORCHRUN_CHECKPOINT_STEP": step,
            "LM_RESILIENCY_TORCHRUN_RUN_ID": self.options.run_id,
            "LM_RESILIENCY_TORCHRUN_NODE_ID": self.node_id,
            "LM_RESILIENCY_TORCHRUN_RESTART_CONTEXT": str(self.context_path),
            "LM_RESILIENCY_TORCHRUN_EXPECTED_GENERATION": recoveries,  # LM Resiliency counts from 0
            "LM_RESILIENCY_GENERATION": recoveries,
        }

    def _role_env(self, plan: Plan) -> dict[str, str]:
        """Return the variable with this node's index among the nodes of its ``--role``, if there are several roles."""
        members = (self._loop.context.agent.view.member(node.node_id) for node in plan.active)
        # In a large run, most members are known only from the roster, which has neither pids nor roles.
        roles = {member.node_id: member.worker_role for member in members if member is not None and member.pid}
        if len(set(roles.values())) <= 1 or self.node_id not in roles:
            return {}
        peers = [node_id for node_id, role in roles.items() if role == roles[self.node_id]]
        return {ROLE_VARIABLE: f"{peers.index(self.node_id)}/{len(peers)}"}

    def _write_restart_context(self, plan: Plan, slot: int) -> None:
        """Write the plan to the JSON file that ``LMRES_RESTART_CONTEXT`` names. A failure is only logged."""
        body = {"run_id": self.options.run_id, "node_id": self.node_id, "slot": slot, **to_plain(plan)}
        for entry in (body, *body["active"]):  # A replica group's plan numbers its slots from 0.
            entry["slot"] += plan.first_slot
        body["recovery_source"] = {
            str(plan.first_slot + int(group_slot)): source for group_slot, source in plan.recovery_source.items()
        }

        try:
            self.context_path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            write_private_json(self.context_path, body)
        except (OSError, ConfigError) as error:
            log.warning("failed to write the restart context: %s; starting the workers without it", error)
            with contextlib.suppress(OSError):
                self.context_path.unlink()  # Workers would mistake a stale file for the current context.

    def _report_torch_restart(self) -> None:
        """Report a restart that torch initiated as a worker failure.

        This happens if the entry point is a function instead of a command, because lmres does not manage such workers.
        """
        outcome = self._loop.outcome
        if outcome is None or outcome.plan is None or outcome.plan.generation != self.generation:
            return
        if outcome.find_command(StopWorkers) is not None or outcome.end is not None:
            return

        context = self._loop.context
        cause = context.make_cause("process_crash", "torch found a failed worker and is restarting the worker group")
        rank = context.first_rank(outcome.plan) + (outcome.slot or 0) * context.local_world_size
        self._loop.workers.faults.add(replace(cause, rank=rank, local_rank=0))


def _set_gloo_interface(spec: WorkerSpec, address: str) -> WorkerSpec:
    """Point Gloo at the interface of ``address`` if necessary, in this process and in the returned spec."""
    interface = gloo_interface(address)
    if not interface:
        return spec
    log.debug(
        "the hostname does not resolve to this host's network; setting %s=%s for the workers", _GLOO_VARIABLE, interface
    )
    os.environ[_GLOO_VARIABLE] = interface
    if spec.launch is None:
        return spec
    launch = replace(spec.launch, env={**spec.launch.env, _GLOO_VARIABLE: interface})
    return replace(spec, launch=launch)


def usable_agents(view: StoreView) -> tuple[str, ...]:
    """Return the incarnations of the active nodes and the standbys, so the webhook can warn when no standby is left.

    The result is empty before the first plan and while the run may be ending, because standbys come and go then. An
    active node counts until a plan replaces it, since its agent may have left only because the training is complete.
    """
    plan = view.newest_plan()
    is_over = view.finished is not None or view.stop_request() is not None
    if plan is None or plan.action == "stop" or is_over or preempted_nodes(view, plan):
        return ()
    active = [node.incarnation for node in plan.active if node.incarnation]
    standbys = [member.incarnation for member in view.standbys() if member.incarnation]
    return (*active, *standbys)
