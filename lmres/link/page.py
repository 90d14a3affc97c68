"""The layout of the progress page, the shared memory in which a worker publishes its progress.

The agent reads the page in ``lmres.rendezvous.workers.progress``. The worker is the only writer, except where noted.
All numbers are native machine words, and times are CLOCK_MONOTONIC nanoseconds.

========= ==========================================================================================================
offset    content
========= ==========================================================================================================
0         magic, version, pid of the writer
24        completed steps, time of the last step, time of the first step
48        number of recorded events, time of the last event
64        the main thread's phase (an index into ``lmres.scout.hangs.report.PHASES``) and its start time
80        the longest timeout that the program has given a process group, in milliseconds, or 0
88        written by the agent: whether a snapshot will be restored (``RECOVERY_UNKNOWN`` and the next two)
96        once a call has failed because of a lost peer: the number of steps completed by then, plus 1
104       1 while phases and collectives are being recorded
112       number of process groups in the table at offset 512
120       written by the agent: the step after which the worker must pause, or 0
128       1 once setup is over, from the first forward pass on
136       the device's state according to the flight recorder, as an index into ``DEVICE_STATES``
144       number of checkpoint saves in progress in any thread, time at which the last save ended
160       once the main module has returned: the number of steps completed by then, plus 1
168       number of spans queued on the device (``lmres.adapters.detectors.watch.timeline``), or 0 without a device
176       number of span events that the device has completed, time of the last completion, time of the last
          poll, duration of the device's recent stall
208       written by the agent: a number that increases when deferred signals should be delivered, then 1 once
          the agent stops the worker
224       a timed step, then the lowest and highest pipeline neighbor in the previous one, relative to this rank
          (``lmres.adapters.detectors.watch.collectives.PipelineNeighborTracker``); 0 without a pipeline
248       written by the agent: the extra steps to run between capturing the step at offset 120 and pausing
256       device timing (``lmres.adapters.detectors.watch.stream_times``): measured steps plus 1 (0 without a device),
          waiting time, kernel time, then stream time, host time and blocked host time, each for 5 phases
400       host timing: the timed steps, their duration, and the time in them that was spent waiting for other
          ranks, for input, and for file I/O
440       1 once the table at offset 512 comes from torch's flight recorder
448       the event count plus 1, and the time, at which that table was last found to be current
464       the event count plus 1, and the time, at which the main thread was last seen to wait for other ranks
480       written by the agent: how many milliseconds the run currently waits for an unreachable node, or 0
504       written by the agent: the shorter timeout for a silent replica that is in force, in milliseconds, or 0
512       16 process groups, each with: the operations written to its ring buffer, entered and completed; its
          name and ranks; a ring buffer of 32 operations; the operations that the device has started, plus 1
          (0 if the group has no device operations)
========= ==========================================================================================================

Each ring buffer entry has its index at both ends, and the trailing copy is written last. The reader ignores an entry
whose two indices differ. The worker imports this module before any user code, so it must not import slow modules.
"""

import struct

PAGE_MAGIC = b"lmresPG\x02"
PAGE_VERSION = 2
PAGE_BYTES = 65536

HEADER = struct.Struct("8sQQ")  # magic, version, pid of the writer
COUNTERS = struct.Struct("@QQ")  # completed steps, time of the last step
COUNTERS_OFFSET = 24
FIRST_STEP_TIME = struct.Struct("@Q")
FIRST_STEP_TIME_OFFSET = 40
EVENT = struct.Struct("@QQ")  # event count, time of the last event
EVENT_OFFSET = 48
EVENT_PHASE = struct.Struct("@QQQQ")  # the fields of EVENT, then the current phase and its start time
GROUP_TIMEOUT_OFFSET = 80
RECOVERY_OFFSET = 88
RECOVERY_UNKNOWN = 0
RECOVERY_COMING = 1
RECOVERY_NOT_COMING = 2
PEER_ERROR_OFFSET = 96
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
DEVICE = struct.Struct("@QQQQ")  # completed events, time of the last completion, time of the last poll, stall duration
DEVICE_OFFSET = 176
SIGNAL_DELIVERY_OFFSET = 208
STOPPED_OFFSET = 216
STOPPED = 1
STOPPED_FOR_RESTORE = 2
"""The values at ``STOPPED_OFFSET`` once the worker is being stopped. With the second, a plan restores a snapshot."""
PIPELINE_NEIGHBORS = struct.Struct("@Qqq")
PIPELINE_NEIGHBORS_OFFSET = 224
PIPELINE_MAX_IDLE_STEPS = 2
"""Ranks count as neighboring pipeline stages only if they exchange tensors at least once in this many steps."""
DEVICE_TIMES = struct.Struct("@18Q")
DEVICE_TIMES_OFFSET = 256
DEVICE_STATES = (None, "works", "waits")
DEVICE_STATE_OFFSET = 136
HOST_TIMES = struct.Struct("@5Q")  # timed steps, their duration, then the waits: collective, loader, io
HOST_TIMES_OFFSET = 400
FROM_RECORDER_OFFSET = 440
SIGHTING = struct.Struct("@QQ")  # the event count plus 1, and the time, at which something was seen
TABLE_READ_OFFSET = 448
WAIT_SEEN_OFFSET = 464
OUTAGE_TIMEOUT_OFFSET = 480
REPLICA_TIMEOUT_OFFSET = 504
SIGHTING_LIFETIME_NS = 2_000_000_000

MAX_GROUPS = 16
GROUP_TABLE_OFFSET = 512
GROUP_BYTES = 4064
GROUP = struct.Struct("@QQQ")  # operation counts: written to the ring buffer, entered, completed
NAME_BYTES = 64
RANKS_BYTES = 512
GROUP_TEXTS = struct.Struct(f"@{NAME_BYTES}s{RANKS_BYTES}s")
GROUP_TEXTS_OFFSET = 24
RING_OFFSET = 608
RING_CAPACITY = 32
OP_BYTES = 32
SHAPE_BYTES = 40
OP = struct.Struct(f"@QQQ{OP_BYTES}s{SHAPE_BYTES}sQ")
"""A ring buffer entry: 1-based index, sequence number in the group (0 if none), step, operation, shape, index again."""
STARTED_OPS_OFFSET = RING_OFFSET + RING_CAPACITY * OP.size
