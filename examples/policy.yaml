# How a run protects itself and reacts to failures. Every field has a default: `schema_version: 1` alone is enough.
#   lmres policy check examples/policy.yaml     checks the file
#   lmres policy show examples/policy.yaml      prints it with all defaults
#   lmres policy schema                         prints a JSON Schema of every field, for an editor
schema_version: 1

# After a failure all workers stop, and start again with the same ranks.
mode: restart

# An agent without a heartbeat for timeout_s counts as lost, with its node.
# The default is longer. On one host there is no network that can stall, so 2 s are safe.
heartbeat:
  interval_s: 0.25
  timeout_s: 2.0

workers:
  stop_grace_s: 5.0   # time from SIGTERM to SIGKILL when a worker and its child processes are stopped
  save_grace_s: 60.0  # how long a worker that is writing a checkpoint of the program may go on before it is stopped
  warm: true          # fork restarted workers from a process that has already imported what the program needs

# The training state in memory. By default it is captured as often as 1 % of the step time allows.
checkpoint:
  # After every step, unless the last snapshot is still being copied. A fault costs the steps since the newest snapshot
  # that another host has too. That is many steps if they are shorter than the copying. `lmres status` shows how many.
  interval_steps: 1

recovery:
  evidence_window_s: 0.5   # after a failure, wait this long for more evidence before deciding
  node_strikes: 2          # a node is replaced when its workers have crashed this often
  no_progress_limit: 3     # the run ends when the same failure happens this often at the same step
  on_no_standby: wait      # if a node is lost and there is no standby: wait for one, shrink (go on without it), or fail
  quarantined: park        # the agent of a replaced node waits; `lmres readmit` allows it back
