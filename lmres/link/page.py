"""The layout of a worker's progress page in shared memory.

The agent reads it in ``lmres.rendezvous.workers.progress``. Only the worker writes, except for four words.
All values are native whole words, and times are ns of CLOCK_MONOTONIC.

========= ==========================================================================================================
at        content
========= ==========================================================================================================
0         magic, version, pid of the writer
24        completed steps, time of the last one; then the time of the first one
48        number of recorded events, time of the last one
64        the main thread's phase (its index in ``lmres.scout.hangs.report.PHASES``) and when it began
80        time spent waiting for other ranks, for input, for files
104       1 while phases and collectives are recorded
112       number of process groups in the table below
120       written by the agent: the step after which the worker must pause, 0 for none
128       1 from the first forward on: the program's set-up is over
136       unused
144       calls that are saving a checkpoint, in any thread; then the time when the last one ended
160       once the main module has ended: the completed steps at that time, plus 1
168       spans that the host has queued on its device (``lmres.adapters.watch.timeline``), 0 without a device
176       their events that the device has passed, when it last passed one, when that was checked, its recent stall
208       written by the agent: a number that rises when held signals are due; then 1 once the worker is stopped
224       a step, then the lowest and the highest partner of the step before, as distances from this rank
          (``lmres.adapters.watch.collectives.PipelineNeighborTracker``); 0 without a pipeline
248       written by the agent: the steps that the worker makes between saving the step at 120 and its pause
256       the pace on a device (``lmres.adapters.watch.stream_times``): measured steps plus 1 (0 without a device), time
          of waiting, of kernels, then for 5 phases each: of the stream, of the host, for which the host was held
512       16 process groups: operations written to the ring, entered, completed, name, ranks, ring of 32; then the
          operations that the device has started, plus 1 (0 if the group has none on a device)
========= ==========================================================================================================

An operation in a ring has its index in the ring at its beginning and, written last, at its end. If the two differ, the
reader ignores it. The worker imports this before anything of the user, so it must not import slow modules.
"""

import struct

PAGE_MAGIC = b"lmresPG\x02"
PAGE_VERSION = 2
PAGE_BYTES = 65536

HEADER = struct.Struct("8sQQ")  # magic, version, pid of the writer
COUNTERS = struct.Struct("@QQ")  # step, monotonic ns of the last one
COUNTERS_OFFSET = 24
FIRST_STEP_TIME = struct.Struct("@Q")
FIRST_STEP_TIME_OFFSET = 40
EVENT = struct.Struct("@QQ")  # count, ns
EVENT_OFFSET = 48
EVENT_PHASE = struct.Struct("@QQQQ")  # the same, then the phase's code and since when
WAIT_TIMES = struct.Struct("@QQQ")  # collective, loader, io
WAIT_TIMES_OFFSET = 80
RECORDING = struct.Struct("@Q")
RECORDING_OFFSET = 104
GROUP_COUNT = struct.Struct("@Q")
GROUP_COUNT_OFFSET = 112
PAUSE = struct.Struct("@Q")
PAUSE_OFFSET = 120
EXTRA_STEPS_OFFSET = 248
WORD = struct.Struct("@Q")
IN_LOOP_OFFSET = 128
ACTIVE_SAVES_OFFSET = 144
LAST_SAVE_TIME_OFFSET = 152
MAIN_RETURNED_OFFSET = 160
QUEUED_SPANS_OFFSET = 168
DEVICE = struct.Struct("@QQQQ")  # events passed, moved ns, polled ns, stall ns
DEVICE_OFFSET = 176
SIGNAL_DELIVERY_OFFSET = 208
STOPPED_OFFSET = 216
PARTNERS = struct.Struct("@Qqq")
PARTNERS_OFFSET = 224
PARTNERS_WITHIN_STEPS = 2
"""Ranks that exchange tensors less often are no stages of a pipeline."""
DEVICE_TIMES = struct.Struct("@18Q")
DEVICE_TIMES_OFFSET = 256

MAX_GROUPS = 16
GROUP_TABLE_OFFSET = 512
GROUP_BYTES = 4064
GROUP = struct.Struct("@QQQ")  # written to the ring, entered, left
NAME_BYTES = 64
RANKS_BYTES = 512
GROUP_TEXTS = struct.Struct(f"@{NAME_BYTES}s{RANKS_BYTES}s")
GROUP_TEXTS_OFFSET = 24
RING_OFFSET = 608
RING_CAPACITY = 32
OP_BYTES = 32
SHAPE_BYTES = 40
OP = struct.Struct(f"@QQQ{OP_BYTES}s{SHAPE_BYTES}sQ")
"""Place in the ring from 1, number in the group (0: none), step, op, shape, place again."""
STARTED_OPS_OFFSET = RING_OFFSET + RING_CAPACITY * OP.size
