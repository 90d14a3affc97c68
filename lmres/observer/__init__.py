"""See a run from outside: its state, its nodes and its incidents.

    with Observer(RunAddress("host0:29400", "my-run")) as observer:
        status = observer.status()
        incidents = incidents_of_run(observer.read().view)

``msgspec.to_builtins`` turns both into plain data, as ``lmres status --json`` prints them.

The modules here turn records and events into values for people and programs. They print nothing. ``client`` reads the
records from a run's store, ``event_files`` reads the events, and ``requests`` writes an operator's requests. Each agent
computes its plans from the same records with the same functions, so the reasons shown are those of the agents.

``metrics`` is used inside an agent: it computes the agent's metrics, and ``exporter`` serves them.
"""
