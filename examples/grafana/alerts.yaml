# Alerts for runs with lmres: what a person must do something about. The metrics are in docs/reference/metrics.md.
#
# page: wake a person, because the run stands or soon will. ticket: look at it in the morning.
groups:
  - name: lmres
    rules:
      - alert: LmresNoNewStep
        # If a step takes more than a minute, make 5m longer.
        expr: |
          sum by (run_id) (increase(lmres_steps_total{steps="new"}[5m])) == 0
            and on (run_id) max by (run_id) (lmres_role{role="active"}) == 1
        for: 10m
        labels: {severity: page}
        annotations:
          summary: 'run {{ $labels.run_id }} has completed no new step for 15 minutes'
          description: 'lmres status shows what it is doing, lmres incidents what has failed.'

      - alert: LmresWaitingForNode
        expr: max by (run_id) (lmres_waiting_for_node) == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: 'run {{ $labels.run_id }} has lost a node and has no standby'
          description: 'Start the same command on another host. Without one, the run ends after join_timeout (10 minutes).'

      - alert: LmresWaitingForUpdate
        expr: max by (run_id) (lmres_waiting_for_update) == 1
        labels: {severity: page}
        annotations:
          summary: 'the program of run {{ $labels.run_id }} keeps failing'
          description: 'lmres incidents shows the error. Fix it, and run lmres update within recovery.wait_for_update_s.'

      - alert: LmresStoreUnreachable
        expr: max by (run_id, node_id) (lmres_heartbeat_age_seconds) > 15
        labels: {severity: page}
        annotations:
          summary: 'node {{ $labels.node_id }} of run {{ $labels.run_id }} can not reach the store'
          description: 'Check the network and the host of the endpoint. No recovery is possible without the store.'

      - alert: LmresFailsAgain
        expr: max by (run_id) (sum by (run_id, node_id) (increase(lmres_recoveries_total[1h]))) > 5
        labels: {severity: page}
        annotations:
          summary: 'run {{ $labels.run_id }} has recovered {{ $value | humanize }} times in an hour'
          description: 'lmres incidents shows whether the program, a host or the network is the cause.'

      - alert: LmresStateNotKept
        expr: |
          (
            max by (run_id) (increase(lmres_steps_total{steps="new"}[10m])) > 0
              unless on (run_id) max by (run_id) (changes(lmres_kept_step{state="restorable"}[10m])) > 0
          ) and on (run_id) max by (run_id) (count_over_time(lmres_kept_step{state="restorable"}[1d]))
        for: 10m
        labels: {severity: page}
        annotations:
          summary: 'run {{ $labels.run_id }} trains, but its newest steps can not be restored'
          description: 'A failure now costs all steps since then. The agents log the reason (protection_off).'

      - alert: LmresCheckpointsFail
        expr: max by (run_id) (lmres_checkpoint_failing and on (run_id, node_id) lmres_role{role="active"} == 1) == 1
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: 'run {{ $labels.run_id }} cannot write checkpoints'
          description: 'If the whole job ends now, it loses all steps since its last checkpoint. lmres status shows the error.'

      - alert: LmresTrainsOnBadNumbers
        # A shift of the loss, as after a change of the data, wakes no one. If your program recovers from NaN by
        # itself, exclude trouble="nonfinite" too.
        expr: max by (run_id, trouble) (increase(lmres_bad_numbers_total{reaction="report", trouble!="shift"}[1h])) > 0
        labels: {severity: page}
        annotations:
          summary: 'run {{ $labels.run_id }} has met bad numbers ({{ $labels.trouble }}) and trains on'
          description: 'lmres top shows the loss. To go back and leave out updates: lmres rollback STEP --skip N'

      - alert: LmresWentBackForBadNumbers
        expr: max by (run_id, trouble) (increase(lmres_bad_numbers_total{reaction="recover"}[1h])) > 0
        labels: {severity: ticket}
        annotations:
          summary: 'run {{ $labels.run_id }} has gone back because of bad numbers ({{ $labels.trouble }})'
          description: 'lmres incidents names the step and the ranks, lmres status the steps that are left out.'

      - alert: LmresNoStandby
        expr: |
          sum by (run_id) (lmres_role{role="standby"}) == 0
            and on (run_id) max by (run_id) (max_over_time(lmres_role{role="standby"}[1d])) == 1
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: 'run {{ $labels.run_id }} has no standby any more'
          description: 'If another node is lost, the run waits. Start the same command on a further host.'

      - alert: LmresNodeQuarantined
        expr: max by (run_id, node_id) (lmres_role{role="quarantined"}) == 1
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: 'node {{ $labels.node_id }} of run {{ $labels.run_id }} is quarantined'
          description: 'lmres status shows why. When the host is repaired: lmres readmit {{ $labels.node_id }}'

      - alert: LmresSilentCorruption
        expr: max by (run_id) (increase(lmres_faults_total{failure_class="silent_corruption"}[1h])) > 0
        labels: {severity: ticket}
        annotations:
          summary: 'ranks of run {{ $labels.run_id }} that must agree have differed'
          description: 'The run has gone back to a step whose replicas agree. lmres incidents names the suspects: test them.'

      - alert: LmresNoRestartsLeft
        expr: min by (run_id, node_id) (lmres_restarts_left) == 0
        labels: {severity: ticket}
        annotations:
          summary: 'the next crash of a worker ends the agent of {{ $labels.node_id }} (run {{ $labels.run_id }})'
          description: 'A standby then takes its slot. Next time, start the run with a higher --max-restarts.'

      - alert: LmresLowGoodput
        expr: |
          sum by (run_id) (increase(lmres_training_seconds_total{steps="new"}[1h]))
            / sum by (run_id) (increase(lmres_active_seconds_total[1h])) < 0.9
        for: 30m
        labels: {severity: ticket}
        annotations:
          summary: 'run {{ $labels.run_id }} spends only {{ $value | humanizePercentage }} of its time in new steps'
          description: 'The dashboard shows which failures, and which phases of their recoveries, take the rest.'
