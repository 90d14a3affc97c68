"""Say how the run is protected, and before any failure what could not be restored after one.

The line about the protection comes with the first safe step that this node has captured. It comes again if the number
of copies changes or the last standby is gone, but only once a later step is safe: copies and standbys also vanish while
a run fails or ends.
"""

from __future__ import annotations

import logging

from lmres.gemini.protocol.limits import size_text
from lmres.gemini.protocol.pace import MAX_LOSS_S
from lmres.link.messages import CannotSeek, LinkMessage
from lmres.policy.schema import Policy
from lmres.rendezvous.agent.context import AgentContext
from lmres.rendezvous.protocol.levels import MAX_REASON
from lmres.rendezvous.protocol.plan import plain_text
from lmres.rendezvous.protocol.planner.resume import Checkpointing
from lmres.rendezvous.protocol.records import Unsought, VaultSummary
from lmres.system.words import counted

log = logging.getLogger("lmres")
MAX_LOGGED = 10
"""A sentence that keeps changing must not fill the log."""
_CONTINUES = "after a failure the run continues at the level state"
_ENDS = "after a failure the run ends, because workers.resume is exact"


def warn_if_off(policy: Policy | None) -> None:
    """Warn if the settings say that no state is kept."""
    if Checkpointing.of(policy).enabled:
        return
    after = "after a failure, the program starts from its own checkpoint"
    if policy is None:
        remedy = "add policy=FILE to --rdzv-conf; the line 'schema_version: 1' is a complete policy"
    else:
        remedy = "set workers.resume: auto" if policy.checkpoint.enabled else "set checkpoint.enabled: true"
        after = "if all replicas fail, the program starts from its own checkpoint" if policy.mode == "quorum" else after
    log.warning("no training state is kept: %s. To keep it, %s", after, remedy)


class ProtectionLine:
    """Logs how the run is protected, whenever that has changed."""

    def __init__(self, policy: Policy) -> None:
        self._policy = policy
        self._told: tuple[int, bool] | None = None  # the copies, and whether there was a standby
        self._changed_at: int | None = None

    def safe(self, step: int, keeping: VaultSummary, *, standbys: int | None, replicas: int) -> None:
        """Note a safe step. ``standbys``: None if not known. ``replicas``: those that train, 1 in ``mode: restart``."""
        now = keeping.copies, bool(standbys)
        if self._told is not None and self._told[0] == now[0] and self._told[1] <= now[1]:
            self._told, self._changed_at = now, None
            return
        self._changed_at = step if self._changed_at is None else self._changed_at
        if self._told is not None and step == self._changed_at:
            return
        self._told, self._changed_at = now, None
        is_alone, is_short = keeping.copies < 2 and replicas < 2, keeping.copies < keeping.copies_wanted
        but = ""
        if is_alone or is_short:
            copies = "one copy only" if is_alone else f"{keeping.copies} of {keeping.copies_wanted} copies"
            remedy = "add a node" if self._policy.checkpoint.replicas > 1 else "set checkpoint.replicas: 2"
            but = f", but with {copies} ({(plain_text(keeping.problem) or 'see lmres status') if is_short else remedy})"
        nodes = "this node" if keeping.copies < 2 else f"{keeping.copies} nodes"
        parts = [
            f"the run is protected{but}: model, optimizer and loop state of step {step} are in memory on {nodes}"
            f" ({size_text(keeping.memory_bytes)} in use here)",
            self._files(),
            self._cost(keeping, replicas),
            *([] if standbys is None else [f"standbys: {standbys or 'none'}"]),
        ]
        log.log(logging.WARNING if but else logging.INFO, "%s", "; ".join(parts))

    def _files(self) -> str:
        durable = self._policy.checkpoint.durable
        if durable.directory is None:
            return "no files (set checkpoint.durable.directory)"
        steps, time_s = durable.interval_steps, durable.interval_s
        every = " or ".join(text for text in (steps and counted(steps, "step"), time_s and f"{time_s:.10g} s") if text)
        return f"files go to {durable.directory} {f'every {every}' if every else 'when the job ends'}"

    def _cost(self, keeping: VaultSummary, replicas: int) -> str:
        if replicas > 1:
            return f"if one of the {replicas} replicas fails, the others lose no step"
        interval = self._policy.checkpoint.interval_steps
        if isinstance(interval, int):
            lost = counted(max(interval, keeping.lag_steps or 0), "step")
        else:
            lost = f"{MAX_LOSS_S + (keeping.safe_after_s or 0):.0f} s"
        return f"a failure costs a restart, the current step and up to about {lost} more"


class UnsoughtReporter:
    """Reports a loop or an object that can not be restored. Each worker sends its sentence at its first capture, and
    again when it changes; the node reports one. The monitor calls it, and the control thread reads ``record``."""

    def __init__(self, context: AgentContext) -> None:
        self._context = context
        self._generation = 0
        self._reasons: dict[int, str] = {}  # by rank, in the order of arrival
        self._logged: set[str] = set()
        self.record: Unsought | None = None
        """For the store."""

    def worker_note(self, generation: int, rank: int, message: LinkMessage) -> None:
        if not isinstance(message, CannotSeek) or generation < self._generation:
            return
        if generation > self._generation:
            self._generation, self._reasons, self.record = generation, {}, None
        self._reasons[rank] = plain_text(message.reason[:MAX_REASON])
        reason = next(filter(None, self._reasons.values()), "")
        warning = reason and f"{_ENDS if Checkpointing.of(self._context.policy).exact else _CONTINUES}: {reason}"
        if warning != (self.record.warning if self.record is not None else ""):
            self.record = Unsought(generation=generation, node_id=self._context.me.node_id, warning=warning)
            self._context.poke()
        if warning and warning not in self._logged and len(self._logged) < MAX_LOGGED:
            self._logged.add(warning)
            log.warning("%s", warning)
