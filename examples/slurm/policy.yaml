schema_version: 1
checkpoint:
  durable: {directory: checkpoints}   # on a file system that all nodes share; relative to where you call sbatch
recovery:
  leave_within_s: 25                  # less than Slurm's KillWait (scontrol show config), which is 30 s by default
  rehearse_at_step: 100               # restart once and repeat three steps: you learn early whether the resume works
  quarantined: exit                   # the agent of a sick node ends with 69, and the node is not used after a requeue
