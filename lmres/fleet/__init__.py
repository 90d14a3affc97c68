"""Simulate a planned training run to estimate its goodput and the number of standbys that it needs.

    faults = drawn(RATES["llama3"], hosts=130, days=30, random=Random(0))
    stops = interruptions(faults, nodes=128, standbys=2, policy=Recovery())
    lost = restarting(stops, times, end_s=30 * DAY_S)

- ``faults`` generates a timeline of host faults.
- ``slots`` feeds the faults to the real planner, to find when training is interrupted and how long slots stay empty.
- ``losses`` adds up the lost time.
- ``sizing`` repeats the simulation for several standby counts, and recommends one.
- ``history`` measures fault rates from an earlier run.
"""
