# Every kind of fault once, and two at once.
schema_version: 1
cluster: {active: 3, standbys: 2}
policy:
  workers: {preload: true}
  checkpoint: {interval_steps: 4}
  detection:
    hang_timeout_s: 5
    straggler: {action: replace}
    corruption: {interval_steps: 4}
    health: {interval_s: 1}
faults:
  - {what: kill_worker}
  - {what: exception}
  - {what: out_of_memory}
  - {what: stop_worker}
  - {what: hang}
  - {what: hang_in_c}
  - {what: hang_in_loader}
  - {what: hang_in_save}
  - {what: skip_collective}
  - {what: other_shape}
  - {what: slow}
  - {what: flip_bit}
  - {what: flip_moment}
  - {what: wrong_layer}
  - {what: unhealthy}
  - {what: drain}
  - {what: kill_agent}
  - {what: kill_node}
  - {what: stop_agent}
  - {what: kill_vault}
  - {what: kill_guardian}
  - {what: kill_standby}
  - {what: [kill_worker, kill_node]}
  - {what: nan}
