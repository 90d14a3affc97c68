"""``lmres run``: give the plugin to whatever launch of torch a command reaches.

::

    lmres run (supervisor) ── COMMAND ── ... ── a Python (hook) ── torch's launch_agent (rewrite, choice) ── workers
          └──────────────────── reports ──────────────┘

The options travel in a variable, and each launcher chooses by itself. So a launch on another host is served too, if it
inherits the environment. All hosts must choose the same without a word between them.
"""
