"""Control which processes of a run the kernel's OOM killer chooses first.

The kernel kills the process with the highest score: its share of memory in thousandths, plus its ``oom_score_adj``.
lmres sets the adjustments for this order:

1. The fork server. Losing it only slows down the next worker start.
2. Workers and agents, which keep the site's setting. A killed worker is restored exactly from the vault.
3. The vault. Most of its memory is shared with the workers, so killing it frees little. The kernel would then kill a
   worker too, and no copy of the state would remain on this host.
4. The store and the guardian. The run cannot continue without the store, and workers may outlive their agent without
   the guardian. Both are small, so killing them frees almost nothing.

Any process may raise its adjustment and lower it again. Going below the initial value requires ``CAP_SYS_RESOURCE``,
which root usually has. Without that capability, the vault, the store and the guardian keep the agent's value.
"""

import contextlib
import os
from pathlib import Path

FORK_SERVER_SCORE = 1000
VAULT_SCORE = -500
CRITICAL_SCORE = -900


def set_oom_score(pid: int, value: int) -> None:
    """Set a child process's ``oom_score_adj``, if permitted. A more extreme inherited value takes precedence."""
    inherited_score = _read_score(os.getpid())
    if value > 0:
        score = max(inherited_score, value)
    else:
        score = min(inherited_score, value)

    with contextlib.suppress(OSError):
        _score_path(pid).write_text(str(score))


def reset_oom_score(pid: int) -> None:
    """Reset a process's ``oom_score_adj`` to the caller's value. Raises OSError if that is not permitted."""
    inherited_score = _read_score(os.getpid())
    if _read_score(pid) != inherited_score:
        _score_path(pid).write_text(str(inherited_score))


def _read_score(pid: int) -> int:
    with contextlib.suppress(OSError, ValueError):
        return int(_score_path(pid).read_text())
    return 0


def _score_path(pid: int) -> Path:
    return Path(f"/proc/{pid}/oom_score_adj")
