"""Choose which processes of a run the kernel ends first when memory runs out.

The kernel ends the process with the highest score: its share of the memory in thousandths, plus its ``oom_score_adj``.
From first to last:

1. The process from which workers are forked. Without it, only the next start is slower.
2. Workers and agents. Their value stays as the site has set it. A worker that dies is restored exactly from the vault.
3. The vault. Most of its memory is shared with the workers, so the kernel frees little by ending it. The kernel would
   then end a worker too, and this host would have no state left.
4. The store and the guardian. Without the store the run ends; without the guardian, workers may outlive their agent.
   Both are small, so ending them frees almost nothing.

Any process may raise its value and undo that. To go below the initial value it needs the capability
``CAP_SYS_RESOURCE``, which root usually has. Without it, vault, store and guardian keep the agent's value.
"""

import contextlib
import os
from pathlib import Path

FORK_SERVER_SCORE = 1000
VAULT_SCORE = -500
CRITICAL_SCORE = -900


def set_oom_score(pid: int, value: int) -> None:
    """Set the value of another process, if permitted. A more extreme value that the site has set is kept."""
    inherited_score = _read_score(os.getpid())
    if value > 0:
        score = max(inherited_score, value)
    else:
        score = min(inherited_score, value)

    with contextlib.suppress(OSError):
        _score_path(pid).write_text(str(score))


def reset_oom_score(pid: int) -> None:
    """Give the process the same value as this process again. Raises OSError if that is not permitted."""
    inherited_score = _read_score(os.getpid())
    if _read_score(pid) != inherited_score:
        _score_path(pid).write_text(str(inherited_score))


def _read_score(pid: int) -> int:
    with contextlib.suppress(OSError, ValueError):
        return int(_score_path(pid).read_text())
    return 0


def _score_path(pid: int) -> Path:
    return Path(f"/proc/{pid}/oom_score_adj")
