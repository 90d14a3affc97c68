"""Importing this gives a process the clocks of a host that has been up for a month longer."""

import time

for name in ("monotonic", "perf_counter"):
    for full, unit in ((name, 1), (f"{name}_ns", 10**9)):
        clock = getattr(time, full)
        setattr(time, full, lambda clock=clock, unit=unit: clock() + 30 * 86_400 * unit)
