# For `promtool test rules`: three runs, of which one is well. A sample is a minute.
rule_files: [../../../examples/grafana/alerts.yaml]
evaluation_interval: 1m

tests:
  - interval: 1m
    input_series:
      - {series: 'lmres_role{run_id="well", node_id="a", role="active"}', values: '1x150'}
      - {series: 'lmres_role{run_id="well", node_id="s", role="standby"}', values: '1x150'}
      - {series: 'lmres_role{run_id="well", node_id="a", role="quarantined"}', values: '0x150'}
      - {series: 'lmres_steps_total{run_id="well", node_id="a", steps="new"}', values: '0+60x150'}
      - {series: 'lmres_training_seconds_total{run_id="well", node_id="a", steps="new"}', values: '0+58x150'}
      - {series: 'lmres_active_seconds_total{run_id="well", node_id="a"}', values: '0+60x150'}
      - {series: 'lmres_kept_step{run_id="well", node_id="a", state="restorable"}', values: '0+60x150'}
      - {series: 'lmres_heartbeat_age_seconds{run_id="well", node_id="a"}', values: '0.4x150'}
      - {series: 'lmres_waiting_for_node{run_id="well", node_id="a"}', values: '0x150'}
      - {series: 'lmres_checkpoint_failing{run_id="well", node_id="a"}', values: '0x140 1x10'}
      - {series: 'lmres_checkpoint_failing{run_id="well", node_id="s"}', values: '1x150'}
      - {series: 'lmres_restarts_left{run_id="well", node_id="a"}', values: '3x150'}
      - {series: 'lmres_recoveries_total{run_id="well", node_id="a", failure_class="hang"}', values: '0x100 1x50'}
      - {series: 'lmres_faults_total{run_id="well", node_id="a", failure_class="hang"}', values: '0x100 1x50'}
      - {series: 'lmres_bad_numbers_total{run_id="well", node_id="a", trouble="shift", reaction="report"}', values: '0x120 1x30'}

      # After an hour it loses a node and has no standby. Later it can not reach the store.
      - {series: 'lmres_role{run_id="waits", node_id="a", role="active"}', values: '1x150'}
      - {series: 'lmres_role{run_id="waits", node_id="s", role="standby"}', values: '1x60 0x90'}
      - {series: 'lmres_steps_total{run_id="waits", node_id="a", steps="new"}', values: '0+60x60 3600x90'}
      - {series: 'lmres_training_seconds_total{run_id="waits", node_id="a", steps="new"}', values: '0+58x60 3480x90'}
      - {series: 'lmres_active_seconds_total{run_id="waits", node_id="a"}', values: '0+60x150'}
      - {series: 'lmres_kept_step{run_id="waits", node_id="a", state="restorable"}', values: '0+60x60 3600x90'}
      - {series: 'lmres_waiting_for_node{run_id="waits", node_id="a"}', values: '0x60 1x90'}
      - {series: 'lmres_waiting_for_update{run_id="waits", node_id="a"}', values: '0x60 1x90'}
      - {series: 'lmres_heartbeat_age_seconds{run_id="waits", node_id="a"}', values: '0.4x140 30x10'}

      # It fails every ten minutes, and its newest steps are not kept.
      - {series: 'lmres_role{run_id="fails", node_id="a", role="active"}', values: '1x150'}
      - {series: 'lmres_role{run_id="fails", node_id="b", role="quarantined"}', values: '0x60 1x90'}
      - {series: 'lmres_steps_total{run_id="fails", node_id="a", steps="new"}', values: '0+60x150'}
      - {series: 'lmres_kept_step{run_id="fails", node_id="a", state="restorable"}', values: '0+60x60 _x90'}
      - {series: 'lmres_checkpoint_failing{run_id="fails", node_id="a"}', values: '0x60 1x90'}
      - {series: 'lmres_restarts_left{run_id="fails", node_id="a"}', values: '3x60 0x90'}
      - {series: 'lmres_recoveries_total{run_id="fails", node_id="a", failure_class="hang"}', values: '0+0.1x150'}
      - {series: 'lmres_recoveries_total{run_id="fails", node_id="a", failure_class="drain"}', values: '0+0.1x150'}
      - {series: 'lmres_faults_total{run_id="fails", node_id="a", failure_class="silent_corruption"}', values: '0x120 1x30'}
      - {series: 'lmres_bad_numbers_total{run_id="fails", node_id="a", trouble="spike", reaction="report"}', values: '0x120 1x30'}
      - {series: 'lmres_bad_numbers_total{run_id="fails", node_id="a", trouble="nonfinite", reaction="recover"}', values: '0x120 1x30'}
    promql_expr_test:
      - expr: count by (run_id, alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 145m
        exp_samples:
          - {labels: '{run_id="waits", alertname="LmresNoNewStep", severity="page"}', value: 1}
          - {labels: '{run_id="waits", alertname="LmresWaitingForNode", severity="page"}', value: 1}
          - {labels: '{run_id="waits", alertname="LmresWaitingForUpdate", severity="page"}', value: 1}
          - {labels: '{run_id="waits", alertname="LmresStoreUnreachable", severity="page"}', value: 1}
          - {labels: '{run_id="waits", alertname="LmresNoStandby", severity="ticket"}', value: 1}
          - {labels: '{run_id="waits", alertname="LmresLowGoodput", severity="ticket"}', value: 1}
          - {labels: '{run_id="fails", alertname="LmresFailsAgain", severity="page"}', value: 1}
          - {labels: '{run_id="fails", alertname="LmresStateNotKept", severity="page"}', value: 1}
          - {labels: '{run_id="fails", alertname="LmresCheckpointsFail", severity="ticket"}', value: 1}
          - {labels: '{run_id="fails", alertname="LmresNodeQuarantined", severity="ticket"}', value: 1}
          - {labels: '{run_id="fails", alertname="LmresSilentCorruption", severity="ticket"}', value: 1}
          - {labels: '{run_id="fails", alertname="LmresTrainsOnBadNumbers", severity="page"}', value: 1}
          - {labels: '{run_id="fails", alertname="LmresWentBackForBadNumbers", severity="ticket"}', value: 1}
          - {labels: '{run_id="fails", alertname="LmresNoRestartsLeft", severity="ticket"}', value: 1}
