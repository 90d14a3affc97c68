"""The ``lmres run`` prefix, which enables the plugin for any torchrun launch inside an otherwise unchanged command.

::

    lmres run (supervisor) ── COMMAND ── ... ── a Python (hook) ── torch's launch_agent (rewrite) ── workers
          └──────────────────── reports ──────────────┘

The options are passed in an environment variable, so a launch on another host is also intercepted if it inherits the
environment. Each launcher configures itself independently, in this order:

1. ``command`` reads the launch's rendezvous options, and ``scheduler`` detects the job from environment variables.
2. ``roll_call`` compares the hosts' commands, if the scheduler is the only indication that the hosts form a group.
3. ``group`` chooses the node count and the store, and ``run_ids`` derives the run id. ``choice`` combines the results.
4. ``ledger`` distinguishes a retry from a new training run with the same command.

Two later checks catch a wrong choice: the agents compare their run ids (``rendezvous.agent.launch_check``), and each
worker compares its setup with the one recorded in the snapshot (``autoresume.resume.choosing.identity``).
"""
