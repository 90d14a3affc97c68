# Random faults for a long time.
schema_version: 1
cluster: {active: 2, standbys: 2}
policy:
  workers: {preload: true}
  checkpoint:
    durable: {directory: checkpoints, interval_s: 10}  # two faults at once may take both copies in memory
  heartbeat: {interval_s: 0.25, timeout_s: 2.5}
  detection:
    hang_timeout_s: 6
    health: {interval_s: 1}
  recovery: {node_strikes: 1000}
random: {every_s: 10}
minutes: 30
