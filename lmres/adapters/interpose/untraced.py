"""Hide our wrappers around torch's functions from ``torch.compile``: its graphs hold only the program's code."""

from __future__ import annotations

TYPE_CHECKING = False  # defined here because importing typing takes longer than everything else
if TYPE_CHECKING:
    from types import CodeType


def untraced(code: CodeType, *, all_below: bool = False) -> None:
    """Let the compiler skip this code object, but not the functions that it calls, unless ``all_below``."""
    try:
        from torch._C._dynamo import eval_frame as frames

        skip, look = frames._FrameAction.SKIP, frames._FrameAction.DEFAULT
        frames.set_code_exec_strategy(code, frames._FrameExecStrategy(skip, skip if all_below else look))
    except (AttributeError, ImportError, TypeError):
        return  # another torch version: the compiler then traces our wrapper too
