"""Inspect a run from outside: its state, its nodes and its incidents.

    with Observer(RunAddress("host0:29400", "my-run")) as observer:
        status = observer.status()
        incidents = incidents_of_run(observer.read().view)

``msgspec.to_builtins`` converts both results to plain data, which is how ``lmres status --json`` prints them.

This package turns store records and agent events into values that the CLI, the dashboard and scripts can present. It
prints nothing. ``client`` reads records from a run's store, ``event_files`` reads the agents' event logs, and
``requests`` and ``restarts`` submit an operator's requests. The observer runs the same planner on the same records as
the agents do, so the reasons that it reports match theirs.

Three parts run inside an agent: ``metrics`` computes the agent's metrics, ``exporter`` serves them, and ``webhook``
posts notifications.
"""
