r"""Start a run on this host, cause faults, and read what happened.

    with Cluster(Path("/tmp/drill"), policy="schema_version: 1\n") as cluster:
        a, b, c = cluster.form("a", "b", "c")  # two are active, the third is a standby
        b.kill_node()
        print(a.wait_event("recovery_completed", generation=2))

``lmres drill``, ``lmres bench``, the demonstration, the benchmarks and the end-to-end tests use the same ``Cluster``.

A drill: ``campaign`` is read from a file and says when which fault is due, ``nodes`` causes and repairs it,
``score`` compares it with the events of the agents. ``conduct`` brings these together.
"""
