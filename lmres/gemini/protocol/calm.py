"""Keep a key in memory from before any spike of the loss, for ``recovery.on_spike: skip``. Pure.

A snapshot is *calm* if no spike had begun when it was sealed. Two keys are kept. The newer one takes the place of the
older when a calm key is safe that is ``LEAD`` steps after it. So both stay while a spike is being judged.
"""

from dataclasses import dataclass

from lmres.gemini.protocol.inventory import Key

LEAD = 16
"""The cause of a spike may come so many steps before it is noticed."""


@dataclass(slots=True)
class CalmKeys:
    """``kept``: the older key first."""

    kept: tuple[Key, ...] = ()

    def advance(self, safe: Key, *, is_short: bool, is_calm: bool) -> None:
        """``is_short``: the budget of a vault has no buffers for two more keys."""
        if is_short:
            self.kept = ()
        elif not self.kept or (is_calm and safe.step >= self.kept[-1].step + LEAD):
            self.kept = (*self.kept[-1:], safe)
