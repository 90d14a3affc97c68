schema_version: 1
checkpoint:
  durable: {directory: /checkpoints}   # the volume that all pods share
recovery:
  leave_within_s: 50                   # less than terminationGracePeriodSeconds of the pods
  rehearse_at_step: 100                # restart once and repeat three steps: you learn early whether the resume works
