"""Play a planned run in simulated time: how many standbys it needs, and what goodput to expect.

    faults = drawn(RATES["llama3"], hosts=130, days=30, random=Random(0))
    stops = interruptions(faults, nodes=128, standbys=2, policy=Recovery())
    lost = restarting(stops, times, end_s=30 * DAY_S)

``faults`` says which host fails when. ``slots`` lets the shipped decision react, and finds out when a
slot is empty. ``losses`` adds up the lost time. ``sizing`` repeats this for several numbers of standbys, and recommends
one. ``history`` takes the rates from an earlier run.
"""
