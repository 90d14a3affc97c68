r"""Fault injection: start a run on this host, inject faults, and inspect the recoveries.

    with Cluster(Path("/tmp/drill"), policy="schema_version: 1\n") as cluster:
        a, b, c = cluster.form("a", "b", "c")  # two are active, the third is a standby
        b.kill_node()
        print(a.wait_event("recovery_completed", generation=2))

``lmres drill``, ``lmres bench``, the demonstration, the benchmarks and the end-to-end tests use the same ``Cluster``.

In a drill, ``campaign`` reads a campaign file and schedules its faults, ``nodes`` injects and repairs them, and
``score`` compares them with the agents' events. ``runner`` drives these three modules.
"""
