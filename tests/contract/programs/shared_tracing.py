"""``shared_tracing.py TOOL PLACE WATCH``: a loop without torch, in which a tool attaches while lmres traces.

TOOL is ``pdb`` or ``tracer``. PLACE is ``before`` or ``after`` the step, or ``inside`` a function that the loop calls.
WATCH is ``none``, or what follows the loop: ``lines`` (its end) or ``heads`` (also the next iteration after each step).
"""

import sys

from lmres.autoresume.interpose.line_watcher import LineWatcher
from lmres.autoresume.interpose.tracing import Tracing

TOOL, PLACE, WATCH = sys.argv[1:]
seen_lines, heads, events = [], [], []
lines = LineWatcher(lambda frame, line: seen_lines.append(line))
tracing = Tracing()


def tracer(frame, event, argument):
    if frame.f_code.co_name in ("train", "evaluate"):
        events.append((event, frame.f_lineno))
    return tracer


def attach():
    sys._getframe(1).f_trace = tracer
    sys.settrace(tracer)


def at_event(frame, event):
    if event == "line" and frame.f_lineno == HEAD:
        tracing.stop()
        lines.rearm()
        heads.append(frame.f_locals["step"])


def optimizer_step():
    loop = sys._getframe(1)
    if WATCH != "none":
        lines.watch([loop])
    if WATCH == "heads":
        tracing.start(lambda frame: (at_event, False) if frame.f_code is train.__code__ else None)
    lines.rearm()


def evaluate(step):
    if step == 2 and PLACE == "inside":
        start_tool()
    return step


def train():
    for step in range(6):
        total = step
        if step == 2 and PLACE == "before":
            start_tool()
        optimizer_step()
        if step == 2 and PLACE == "after":
            start_tool()
        total += evaluate(step)
        if step == 3 and TOOL == "tracer":
            print("attached", sys.gettrace() is tracer)
            sys.settrace(None)
    return total


HEAD = train.__code__.co_firstlineno + 2
END = HEAD + 10
start_tool = breakpoint if TOOL == "pdb" else attach
train()
tracing.stop()
lines.stop()
print("events", events, "left", sys.gettrace())
print("heads", heads, "end", END in seen_lines, file=sys.stderr)
