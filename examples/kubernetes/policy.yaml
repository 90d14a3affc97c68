schema_version: 1
checkpoint:
  durable: {directory: /checkpoints}   # the volume that all pods share
recovery:
  leave_within_s: 50                   # less than terminationGracePeriodSeconds of the pods
  rehearse_at_step: 100                # restart once, without a lost step: you learn early whether the resume works
