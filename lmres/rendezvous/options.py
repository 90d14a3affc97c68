"""Validate the launch options that torchrun passes to the rendezvous backend, and parse them into ``AgentOptions``.

torchrun passes an endpoint, a run id, the node range and the ``--rdzv-conf`` map, mostly as strings. All errors in them
are detected here, before any socket is opened, and reported in a single message.

- An unknown key is an error, and the message suggests the closest valid key.
- The endpoint is kept as written. The agent resolves host names later.
- ``store_type=file`` means a ``tcp`` store on a single host. The path in the endpoint is hashed to a loopback port.
- Paths and durations use the same syntax as in the policy (``lmres.policy.paths``, ``lmres.policy.values``).
- The run id and the node id appear in store keys, file names and log lines, so their length and characters are limited.
  The run id is encoded (``AgentOptions.run_key``), whereas an unsafe node id is rejected.
- torchrun always adds ``timeout``, with a default of 900.
"""

import hashlib
import ipaddress
import re
import sys
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final, TypeVar
from urllib.parse import quote

from lmres.errors import ConfigError
from lmres.policy.messages import format_value, suggest_name
from lmres.policy.paths import escape_dollars, local_path, path_or_url
from lmres.policy.schema import MIN_HEARTBEATS_PER_TIMEOUT, HeartbeatPolicy, Policy
from lmres.policy.values import parse_bool, parse_number
from lmres.store.address import StoreAddress
from lmres.store.backends.store_type import StoreOption, StoreType
from lmres.store.backends.table import DEFAULT_TYPE, STORE_OPTIONS, STORE_TYPES, describe_types
from lmres.system.advice import option_names
from lmres.system.auth import NO_SECRET

BACKEND = "lm_resiliency"
DEFAULT_POLICY = "default"
FILE_STORE_PORTS: Final = range(10_000, 29_000)
"""The ports for ``store_type=file``, which lie below torch's default ports and Linux's ephemeral port range."""

DEFAULT_PORT: Final = DEFAULT_TYPE.default_port
"""The default port of torch's ``c10d`` rendezvous backend."""

OUTAGE_MARGIN_S: Final = 60.0
"""How much longer than ``join_timeout`` an agent retries by default. The other agents begin to wait only once they have
declared it lost.
"""

MAX_RUN_ID_CHARS: Final = 256
MAX_RUN_KEY_CHARS: Final = 128
MAX_TEXT_CHARS: Final = 4096
MAX_TIMEOUT_S: Final = 1e8
MAX_REPORTED_PROBLEMS: Final = 20

PATH_KEYS: Final = frozenset({"secret_file", *(key for key, option in STORE_OPTIONS.items() if option.is_path)})
"""The store-related ``--rdzv-conf`` keys whose values are file paths."""
STORE_KEYS: Final = frozenset({*STORE_OPTIONS, "store_type", "secret_file"})
POLL_KEY: Final = "lm_resiliency_poll_interval_ms"
RDZV_CONF_KEYS: Final = {
    "lm_resiliency_worker_config": "path of the policy file, or `default` for all defaults",
    "policy": "the same as `lm_resiliency_worker_config`",
    "checkpoints": "overrides the policy's `checkpoint.durable.directory`; makes `policy` optional",
    "report_only": "`true`: overrides the policy's `detection.action` with `report`; makes `policy` optional",
    "slot_variables": "`true`: set the Slurm, MPI and DeepSpeed environment variables for each worker's rank",
    "node_id": "name of this node; give each agent a unique one if several run on one host",
    "failure_domain": "the unit that fails together, such as a rack (default: the node); snapshot copies are placed in"
    " different domains if possible",
    "state_dir": "directory for events, logs and sockets (default: under `$XDG_RUNTIME_DIR` or the temp directory)",
    "secret_file": "file with a secret shared by all agents (mode 0600, or 0640 on a read-only mount), or"
    " `none` to run without a secret (default: an automatic secret)",
    "ports": "port range, such as `29400-29440`, for this agent, its vault and rank 0's store (default: any port)",
    "store_type": describe_types(),
    "is_host": "whether this agent hosts the store (default: an agent on the endpoint's host). With etcd,"
    " only `false` has an effect: this host runs no etcd member",
    "hold_back_store_host": "whether the host of the `tcp` store is the first to become a standby (default: `true`,"
    " unless it has a `--node-rank`)",
    "timeout": "how long an agent waits for the store to start (torchrun sets 900 s)",
    "read_timeout": "how long an agent that cannot train waits for a lost store (60 s more than `join_timeout`)",
    "join_timeout": "how long an agent waits for enough nodes, or for a standby (600 s)",
    "elastic_min_nodes": "makes the run elastic, with at least this many training nodes."
    " MIN of `--nnodes` is then the number of training nodes to wait for at startup",
    "elastic_standbys": "how many nodes of an elastic run are reserved as standbys (0)",
    "last_call_timeout": "how long a run that has enough nodes to start waits for more: 30 s if it is elastic, and"
    " up to 15 s for a node that can train instead of the store's host",
    "restarts_without_state": "how many times crashes may restart the program from the beginning (default: as many as"
    " `--max-restarts` allows)",
    "check_identity": "`true`: refuse to load this run id's checkpoints if the program sets up a different training",
    "check_site": "`false`: join without testing the addresses, checkpoint directory and clock against another host",
    "master_port": "in restart mode: a `TCPStore` that the program opens on this port connects to rank 0's store",
    "launch_group": "agents with the same value exit if their run ids or group sizes differ",
    "same_command": "`true`: the agents of a `launch_group` must also have the same worker command",
    **{key: option.description for key, option in STORE_OPTIONS.items()},
    "lm_resiliency_restart_context_path": "where the agent writes the plan as JSON; a missing directory is created",
    "lm_resiliency_join_timeout_ms": "`join_timeout` in milliseconds",
    "lm_resiliency_heartbeat_timeout_ms": "overrides the policy's `heartbeat.timeout_s`, and must be the same on all"
    " agents; the heartbeat interval is lowered to a third of it if necessary",
    POLL_KEY: "ignored; the agent logs that it has no effect",
}
"""The keys of ``--rdzv-conf``. ``lmres explain`` and the manual show this table and the next two."""
ENV_VARIABLES: Final = {
    "LMRES_ATTACH": "under a wrapper script: `1` if this process trains, `0` if not; does not apply to child processes",
    "LMRES_ALONE": "`1`: do not set `RANK` and related variables for a run's only worker, as with `lmres run --alone`",
    "LMRES_LEAVE_CODE": "exit code (1 to 255) to use instead of 1, 77 or 143 when another agent can continue the"
    " run, in this job or the next: after a signal, or when only this agent's restarts are used up",
    "LMRES_SET_ASIDE_IN": "where `lmres-set-aside/` is created (default: the agent's working directory)",
    "LMRES_STORE_ENDS_WITH_AGENT": "`1` if the store process cannot outlive its agent, as in a systemd unit or a pod"
    " with `shareProcessNamespace`; `0` if it can. Detected automatically by default",
    "LMRES_QUORUM_ENDPOINT": "`HOST:PORT` of the store for `lmres.quorum` without agents; takes precedence over"
    " `TORCHFT_LIGHTHOUSE`",
    "LMRES_QUORUM_CONF": "`--rdzv-conf` keys (etcd access or a secret) for the store of `lmres.quorum` without agents",
    "LMRES_QUORUM_LOCAL_ADDR": "the equivalent of `--local-addr` for `lmres.quorum` without agents",
    "LM_RESILIENCY_MACHINE_ID_PATH": "the file with the machine id, on which the default `node_id` depends",
}
WORKER_ENV_VARIABLES: Final = {
    "LMRES_RUN_ID": "the id of the run",
    "LMRES_NODE_ID": "the id of this node",
    "LMRES_SLOT": "this node's slot in the run",
    "LMRES_GENERATION": "the number of the current plan; initially 1",
    "LMRES_RESUME_STEP": "the step from which the run resumes; 0 at first, and in quorum mode",
    "LMRES_STATE_DIR": "the agent's directory for events and logs",
    "LMRES_RESTART_CONTEXT": "path of a JSON file with the current plan",
    "PYTHONHASHSEED": "fixed if the run has a policy, unless you set it, so strings keep their hashes in a restart",
}

_NODE_ID = re.compile(r"[A-Za-z0-9._-]{1,128}")
_HOST_NAME = re.compile(r"[A-Za-z0-9_](?:[A-Za-z0-9_.-]{0,252})")
_PORT = re.compile(r"[0-9]{1,5}")
MIN_PORTS = 4
"""The number of ports that a node needs: one for the agent, two for its vault, and one for rank 0's store."""
_SHORT_BOOLEANS = {"1": True, "t": True, "y": True, "0": False, "f": False, "n": False}


Parsed = TypeVar("Parsed")


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentOptions:
    """The validated launch options of one agent. ``RDZV_CONF_KEYS`` describes those that come from ``--rdzv-conf``.

    If the node id, a directory, a flag or the last-call timeout is None, the agent determines the value itself.
    """

    endpoint: str
    store: StoreAddress
    hosting_options: tuple[tuple[str, str], ...]
    """The keys and values of the store type's options that only an agent that starts the store needs."""
    run_id: str
    run_key: str
    """The run id, encoded for use in store keys and file names. At most 128 characters."""
    min_nodes: int
    max_nodes: int
    local_addr: str | None
    policy_path: str | None
    restart_context_path: str | None
    state_dir: str | None
    node_id: str | None
    failure_domain: str | None
    is_host: bool | None
    ports: tuple[int, int]
    """The inclusive range of ports that this node may listen on, or (0, 0) for any port."""
    timeout_s: float
    read_timeout_s: float
    join_timeout_s: float
    has_read_timeout: bool = False
    """Whether the user has set ``read_timeout``."""
    heartbeat_timeout_s: float | None = None
    checkpoints: str | None = None
    report_only: bool = False
    slot_variables: bool = False
    elastic_min_nodes: int | None = None
    elastic_standbys: int = 0
    last_call_timeout_s: float | None = None
    hold_back_store_host: bool | None = None
    restarts_without_state: int | None = None
    check_identity: bool = False
    check_site: bool = True
    master_port: int | None = None
    launch_group: str | None = None
    same_command: bool = False

    def effective_policy(self, policy: Policy | None) -> Policy:
        """Return ``policy``, or the default policy if it is None, with the overrides from these options applied."""
        policy = policy or Policy()
        if self.checkpoints is not None:
            durable = replace(policy.checkpoint.durable, directory=escape_dollars(self.checkpoints))
            policy = replace(policy, checkpoint=replace(policy.checkpoint, durable=durable))
        if self.report_only:
            policy = replace(policy, detection=replace(policy.detection, action="report"))

        can_resize = self.elastic_min_nodes is not None and policy.recovery.accept != "exact"
        if can_resize and policy.recovery.on_no_standby == "wait":
            policy = replace(policy, recovery=replace(policy.recovery, on_no_standby="shrink"))

        if self.heartbeat_timeout_s is None:
            return policy
        interval_s = min(policy.heartbeat.interval_s, self.heartbeat_timeout_s / MIN_HEARTBEATS_PER_TIMEOUT)
        return replace(policy, heartbeat=HeartbeatPolicy(interval_s=interval_s, timeout_s=self.heartbeat_timeout_s))

    @property
    def host(self) -> str:
        """Host name or numeric address of the first endpoint, without brackets."""
        host, _ = self.store.endpoints[0]
        return host

    @property
    def port(self) -> int:
        _, port = self.store.endpoints[0]
        return port


def parse_options(
    *, endpoint: str, run_id: str, min_nodes: int, max_nodes: int, local_addr: str | None, config: Mapping[str, object]
) -> AgentOptions:
    """Validate and parse torchrun's rendezvous parameters.

    Args:
        endpoint: The value of ``--rdzv-endpoint``.
        run_id: The value of ``--rdzv-id``.
        min_nodes: MIN of ``--nnodes``.
        max_nodes: MAX of ``--nnodes``.
        local_addr: The value of ``--local-addr``, if set.
        config: The keys and values of ``--rdzv-conf``.

    Raises:
        ConfigError: If any option is invalid. The message lists each problem with its key, its value and what is
            allowed.
    """
    reader = _OptionReader(config=config)
    reader.check_unknown_keys()
    if not 1 <= min_nodes <= max_nodes:
        reader.reject("--nnodes", f"{min_nodes}:{max_nodes}", "MIN:MAX with 1 <= MIN <= MAX")
    join_timeout_s = reader.join_timeout_s()
    read_timeout_s = reader.seconds("read_timeout", min(join_timeout_s + OUTAGE_MARGIN_S, MAX_TIMEOUT_S))
    store = reader.store(endpoint, run_id, max_nodes, read_timeout_s)

    policy_path = reader.policy_path()
    checkpoints = reader.text("checkpoints")
    report_only = bool(reader.flag("report_only"))
    if (checkpoints or report_only) and not policy_path:
        policy_path = DEFAULT_POLICY

    hosting_options = reader.store_options(option for option in STORE_OPTIONS.values() if option.is_for_hosting)
    options = AgentOptions(
        endpoint=reader.file_endpoint or endpoint,
        store=store,
        hosting_options=tuple(hosting_options.items()),
        run_id=run_id,
        run_key=store.run,
        min_nodes=min_nodes,
        max_nodes=max_nodes,
        local_addr=local_addr or None,  # PET_LOCAL_ADDR may be empty
        policy_path=policy_path,
        checkpoints=reader.checkpoint_location(checkpoints),
        report_only=report_only,
        slot_variables=bool(reader.flag("slot_variables")),
        elastic_min_nodes=reader.integer("elastic_min_nodes", 1, min_nodes),
        elastic_standbys=reader.integer("elastic_standbys", 0, max_nodes - min_nodes) or 0,
        last_call_timeout_s=reader.optional_seconds("last_call_timeout"),
        hold_back_store_host=reader.flag("hold_back_store_host"),
        restarts_without_state=reader.integer("restarts_without_state", 0, sys.maxsize),
        check_identity=bool(reader.flag("check_identity")),
        check_site=reader.flag("check_site") is not False,
        master_port=reader.integer("master_port", 1, 65535),
        launch_group=reader.text("launch_group"),
        same_command=bool(reader.flag("same_command")),
        restart_context_path=reader.path("lm_resiliency_restart_context_path"),
        state_dir=reader.path("state_dir"),
        node_id=reader.text("node_id"),
        failure_domain=reader.text("failure_domain"),
        is_host=reader.flag("is_host"),
        ports=reader.ports(),
        timeout_s=reader.seconds("timeout", 600.0),
        read_timeout_s=read_timeout_s,
        has_read_timeout=config.get("read_timeout") is not None,
        join_timeout_s=join_timeout_s,
        heartbeat_timeout_s=reader.milliseconds_as_s("lm_resiliency_heartbeat_timeout_ms", min_ms=30),
    )

    if local_addr and not is_valid_host(local_addr):
        reader.reject(option_names().torchrun("--local-addr"), local_addr, "a host name or IP address of this host")
    if options.node_id is not None and not is_valid_node_id(options.node_id):
        reader.reject("node_id", options.node_id, "1 to 128 characters of A-Z a-z 0-9 . _ -, and not . or ..")
    reader.milliseconds_as_s(POLL_KEY)
    reader.raise_problems()
    return options


def policy_file(path: str) -> str | None:
    """Return the file path in the ``policy`` option, or None if the option selects the default policy."""
    if path == DEFAULT_POLICY and not Path(path).is_file():
        return None
    return path


def split_conf(text: str) -> dict[str, str]:
    """Return the keys and values of ``--rdzv-conf``, as torchrun reads them."""
    pairs = (part.partition("=") for part in text.split(",") if part.strip())
    return {key.strip(): value.strip() for key, _, value in pairs}


def parse_store(endpoint: str, run_id: str, config: Mapping[str, object]) -> StoreAddress:
    """Parse the address of a run's store, ignoring the keys of ``config`` that do not concern the store.

    Raises:
        ConfigError: If the endpoint, the run id or a store option is invalid.
    """
    reader = _OptionReader(config=config)
    store = reader.store(endpoint, run_id, max_nodes=2)
    reader.raise_problems()
    return store


def is_valid_node_id(text: str) -> bool:
    """Return whether the text can be a node id, which is used unchanged in store keys, file names and log lines."""
    return _NODE_ID.fullmatch(text) is not None and text not in {".", ".."}


def encode_run_id(run_id: str, option: str | None = None) -> str:
    """Percent-encode a run id for use as one segment of a key. A long id is truncated and suffixed with a digest.

    Different run ids give different results. The result never contains ``/`` and is never ``.`` or ``..``.

    Raises:
        ConfigError: If the run id is empty, too long or not printable. The message names ``option``, or else the option
            of the command that has started this process.
    """
    if not 0 < len(run_id) <= MAX_RUN_ID_CHARS or not run_id.isprintable():
        raise ConfigError(
            f"{option or option_names().run_id}: found {format_value(run_id)}; "
            f"allowed: 1 to {MAX_RUN_ID_CHARS} printable characters"
        )
    # quote() keeps "~". Here it marks a shortened key, so that no run id can equal the shortened key of another.
    key = quote(run_id, safe="").replace("~", "%7E")
    if key.startswith("."):
        key = f"%2E{key[1:]}"
    if len(key) > MAX_RUN_KEY_CHARS:
        suffix = "~" + hashlib.sha256(run_id.encode()).hexdigest()[:32]
        key = key[: MAX_RUN_KEY_CHARS - len(suffix)] + suffix
    return key


def _found_endpoint(endpoint: str) -> str:
    """Return the beginning of an error message about an endpoint."""
    return f"{option_names().endpoint}: found {format_value(endpoint)}"


def file_store_endpoint(endpoint: str) -> str:
    """Map the file path in a ``store_type=file`` endpoint to a loopback ``HOST:PORT``.

    The same file always maps to the same port, and is never written. A ``HOST:PORT`` endpoint is returned unchanged.

    Raises:
        ConfigError: If the path is invalid or cannot be resolved.
    """
    if re.fullmatch(r"[^/]+:[0-9]+", endpoint.strip()):
        return endpoint
    if not 0 < len(endpoint) <= MAX_TEXT_CHARS or not endpoint.isprintable():
        raise ConfigError(f"{_found_endpoint(endpoint)}; allowed with store_type=file: the path of a file")

    try:
        path = Path(local_path(endpoint, what=option_names().endpoint)).resolve()
    except (OSError, RuntimeError, ValueError) as error:
        raise ConfigError(f"{_found_endpoint(endpoint)}, a path that cannot be resolved: {error}") from error

    digest = hashlib.sha256(bytes(path)).digest()
    port = FILE_STORE_PORTS[int.from_bytes(digest, "big") % len(FILE_STORE_PORTS)]
    return f"127.0.0.1:{port}"


def parse_endpoints(endpoint: str, store_type: StoreType, max_nodes: int = 1) -> tuple[tuple[str, int], ...]:
    """Parse a ``;``-separated list of endpoints into (host, port) pairs.

    Raises:
        ConfigError: If an endpoint is invalid or repeated, or if there are too many.
    """
    texts = [text for text in endpoint.split(";") if text.strip()] or [""]
    limit = store_type.max_endpoints
    if limit == 1:
        if len(texts) > 1:
            names = " or ".join(f"store_type={name}" for name, other in STORE_TYPES.items() if other.max_endpoints > 1)
            raise ConfigError(f"{_found_endpoint(endpoint)}; several endpoints need {names} in {option_names().conf}")
        return (parse_endpoint(endpoint, max_nodes, store_type.default_port),)

    endpoints = tuple(parse_endpoint(text, max_nodes, store_type.default_port) for text in texts)
    has_duplicates = len(set(endpoints)) < len(endpoints)
    if has_duplicates or len(endpoints) > limit:
        raise ConfigError(f"{_found_endpoint(endpoint)}; allowed: 1 to {limit} distinct endpoints")
    return endpoints


def parse_endpoint(endpoint: str, max_nodes: int = 1, default_port: int = DEFAULT_PORT) -> tuple[str, int]:
    """Parse ``HOST``, ``HOST:PORT``, ``[V6]`` or ``[V6]:PORT`` into a host and a port.

    An empty endpoint means localhost, and is allowed only for a single-node run.

    Raises:
        ConfigError: If the endpoint is invalid.
    """
    text = endpoint.strip()
    allowed = "allowed: HOST:PORT, or [ADDRESS]:PORT for IPv6"
    if not text:
        if max_nodes == 1:
            return "localhost", default_port
        raise ConfigError(f"{option_names().endpoint}: missing; {allowed}, the same on every host")

    prefix = _found_endpoint(endpoint)
    host, colon, port = text.partition(":")
    if text.startswith("["):
        host, bracket, rest = text[1:].partition("]")
        colon = rest[:1]
        port = rest[1:]
        if not bracket or colon not in ("", ":"):
            raise ConfigError(f"{prefix}; allowed: [ADDRESS]:PORT with one pair of brackets")
        if not isinstance(_address_or_none(host), ipaddress.IPv6Address):
            raise ConfigError(f"{prefix}, where {format_value(host)} is not an IPv6 address; allowed: [ADDRESS]:PORT")
    elif ":" in port and "/" not in text:
        # "::1:29400" is itself a valid address, so guessing where the port starts could give the wrong host.
        raise ConfigError(f"{prefix}; allowed: an IPv6 address in brackets, such as [::1]:{DEFAULT_PORT}")

    if not is_valid_host(host):
        raise ConfigError(f"{prefix}, where {format_value(host)} is not a host name or IP address; {allowed}")
    if _address_or_none(host) in (ipaddress.IPv4Address(0), ipaddress.IPv6Address(0)):
        raise ConfigError(f"{prefix}, which no other host can connect to; {allowed} of the host that runs the store")
    if host.lower().rstrip(".").endswith((".ip6.arpa", ".in-addr.arpa")):
        raise ConfigError(f"{prefix}, a name for reverse lookups only; use the IP address instead")

    if not colon:
        return host, default_port
    if not _is_port(port):
        raise ConfigError(f"{prefix}, where the port is {format_value(port)}; allowed: a port from 1 to 65535")
    return host, int(port)


def is_valid_host(host: str) -> bool:
    """Return whether the text has the form of a host name or a numeric address."""
    if _address_or_none(host) is not None:
        return True
    if _HOST_NAME.fullmatch(host) is None:
        return False
    # A last label of digits is a mistyped IPv4 address; resolvers read "10.1" as 10.0.0.1.
    last_label = host.rstrip(".").rsplit(".", 1)[-1]
    return not last_label.isdigit()


def _is_port(text: str) -> bool:
    return _PORT.fullmatch(text) is not None and 1 <= int(text) <= 65535


def _address_or_none(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None


@dataclass(slots=True, kw_only=True)
class _OptionReader:
    """Reads typed values from the ``--rdzv-conf`` map, collecting errors so that they can be reported together."""

    config: Mapping[str, object]
    problems: list[str] = field(default_factory=list)
    file_endpoint: str | None = None

    def reject(self, key: str, value: object, allowed: str) -> None:
        self.problems.append(f"{key}: found {format_value(value)}; allowed: {allowed}")

    def try_parse(self, parse: Callable[[], Parsed]) -> Parsed | None:
        """Return the result of ``parse``, or record its ``ConfigError`` and return None."""
        try:
            return parse()
        except ConfigError as error:
            self.problems.append(str(error))
            return None

    def raise_problems(self) -> None:
        if not self.problems:
            return

        lines = ["invalid launch options for the lm_resiliency backend:"]
        lines += [f"  {problem}" for problem in self.problems[:MAX_REPORTED_PROBLEMS]]
        omitted = len(self.problems) - MAX_REPORTED_PROBLEMS
        if omitted > 0:
            lines.append(f"  and {omitted} more; correct these first")
        raise ConfigError("\n".join(lines))

    def check_unknown_keys(self) -> None:
        for key in sorted(self.config.keys() - RDZV_CONF_KEYS.keys(), key=str):
            if isinstance(key, str) and key.isprintable() and len(key) <= 64:
                name = key
            else:
                name = format_value(key)
            hint = suggest_name(str(key), RDZV_CONF_KEYS)
            self.problems.append(
                f"{name}: unknown key with value {format_value(self.config[key])} in {option_names().conf}; {hint}"
            )

    def policy_path(self) -> str | None:
        path = self.path("lm_resiliency_worker_config", to_read=True)
        alias_path = self.path("policy", to_read=True)
        if path is not None and alias_path is not None and path != alias_path:
            self.problems.append(
                f"lm_resiliency_worker_config: found {format_value(path)}, "
                f"but its alias policy is {format_value(alias_path)}; set only one of the two"
            )
        return path or alias_path

    def checkpoint_location(self, text: str | None) -> str | None:
        if text is None:
            return None
        return self.try_parse(lambda: path_or_url(text, what="checkpoints"))

    def store(self, endpoint: str, run_id: str, max_nodes: int, read_timeout_s: float = 60.0) -> StoreAddress:
        """Parse the store's address and access settings. The result is incomplete if a problem was recorded.

        Args:
            endpoint: The value of ``--rdzv-endpoint``.
            run_id: The value of ``--rdzv-id``.
            max_nodes: MAX of ``--nnodes``. The endpoint may be empty only if this is 1.
            read_timeout_s: How long an agent tolerates an unreachable store. The store must keep the keys longer.
        """
        name = (self.text("store_type") or DEFAULT_TYPE.name).lower()
        store_type = STORE_TYPES.get(name, DEFAULT_TYPE)
        if store_type.has_path_endpoint:
            endpoint = self.try_parse(lambda: file_store_endpoint(endpoint)) or "localhost"
            self.file_endpoint = endpoint
        if name in STORE_TYPES:
            self.check_options_of_other_types(store_type)
        else:
            self.problems.append(f"store_type: found {format_value(name)}; {suggest_name(name, STORE_TYPES)}")

        secret_file = None
        if str(self.config.get("secret_file")).lower() != NO_SECRET:
            secret_file = self.path("secret_file", to_read=True)
        # Other processes read this path from different working directories.
        if secret_file is not None and not secret_file.startswith("/"):
            self.reject("secret_file", secret_file, f"an absolute path, or {NO_SECRET}")

        endpoints = self.try_parse(lambda: parse_endpoints(endpoint, store_type, max_nodes))
        run_key = self.try_parse(lambda: encode_run_id(run_id))
        address = StoreAddress(
            type=store_type.name,
            endpoints=endpoints or (("", 0),),
            run=run_key or "",
            secret_file=secret_file,
            finds_secret=self.config.get("secret_file") is None,
        )
        return store_type.read_options(address, self, read_timeout_s)

    def check_options_of_other_types(self, store_type: StoreType) -> None:
        for key in sorted(self.config.keys() & STORE_OPTIONS.keys()):
            owners = [other for other in STORE_TYPES.values() if STORE_OPTIONS[key] in other.options]
            if store_type not in owners:
                found = format_value(self.config[key])
                self.problems.append(f"{key}: found {found}; it needs store_type={owners[0].name}")

    def ports(self) -> tuple[int, int]:
        value = self.text("ports")
        if value is None:
            return 0, 0

        first, _, last = value.partition("-")
        if not _is_port(first) or not _is_port(last) or int(first) > int(last):
            self.reject("ports", value, "a port range, such as 29400-29420")
            return 0, 0
        if int(last) - int(first) + 1 < MIN_PORTS:
            self.reject("ports", value, f"a range of at least {MIN_PORTS} ports, since each agent needs that many")
        return int(first), int(last)

    def store_options(self, options: Iterable[StoreOption]) -> dict[str, str]:
        values = {}
        for option in options:
            value = self.path(option.key, to_read=True) if option.is_path else self.text(option.key)
            if value is not None:
                values[option.key] = value
        return values

    def text(self, key: str) -> str | None:
        value = self.config.get(key)
        if value is None:
            return None
        if not isinstance(value, str) or not 0 < len(value) <= MAX_TEXT_CHARS or not value.isprintable():
            self.reject(key, value, f"one line of printable text, 1 to {MAX_TEXT_CHARS} characters")
            return None
        return value

    def path(self, key: str, *, to_read: bool = False) -> str | None:
        value = self.text(key)
        if value is None:
            return None
        return self.try_parse(lambda: local_path(value, what=key, to_read=to_read)) or value

    def flag(self, key: str) -> bool | None:
        value = self.config.get(key)
        if value is None or isinstance(value, bool):
            return value

        if isinstance(value, (int, str)) and len(str(value)) < 8:
            word = str(value).strip().lower()
        else:
            word = ""
        parsed = _SHORT_BOOLEANS.get(word, parse_bool(word))
        if parsed is None:
            self.reject(key, value, "true or false")
        return parsed

    def integer(self, key: str, minimum: int, maximum: int) -> int | None:
        value = self.config.get(key)
        if value is None:
            return None
        text = str(value).strip()
        if re.fullmatch(r"[0-9]{1,19}", text) and minimum <= int(text) <= maximum:
            return int(text)
        self.reject(key, value, f"a whole number from {minimum} to {maximum}")
        return None

    def seconds(self, key: str, default: float) -> float:
        value = self.config.get(key, default)
        seconds = None
        # torch's default is a number; a user's value arrives as text.
        if isinstance(value, str):
            seconds = parse_number(value, "s")
        elif isinstance(value, (int, float)) and not isinstance(value, bool) and value <= MAX_TIMEOUT_S:
            seconds = float(value)

        if seconds is None or not 0 < seconds <= MAX_TIMEOUT_S:
            self.reject(key, value, f"seconds or a duration such as 5m, more than 0, at most {MAX_TIMEOUT_S:.10g} s")
            return default
        return seconds

    def optional_seconds(self, key: str) -> float | None:
        if key not in self.config:
            return None
        return self.seconds(key, MAX_TIMEOUT_S)

    def milliseconds_as_s(self, key: str, min_ms: int = 1) -> float | None:
        value = self.config.get(key)
        if value is None:
            return None
        milliseconds = parse_number(str(value), "ms")
        if milliseconds is None or not min_ms <= milliseconds <= 1000 * MAX_TIMEOUT_S:
            self.reject(
                key, value, f"milliseconds or a duration such as 10s, from {min_ms} ms to {MAX_TIMEOUT_S:.10g} s"
            )
            return None
        return milliseconds / 1000

    def join_timeout_s(self) -> float:
        key = "lm_resiliency_join_timeout_ms"
        alias_s = self.milliseconds_as_s(key)
        timeout_s = self.seconds("join_timeout", alias_s or 600.0)
        if alias_s is not None and alias_s != timeout_s:
            self.problems.append(
                f"{key}: found {format_value(self.config[key])}, but join_timeout is {timeout_s:g} s; "
                "set only one of the two"
            )
        return timeout_s
