"""``python -m tests.sim --seed N --trace`` replays one seed; ``--count N`` runs many and tells how fast."""

from __future__ import annotations

import argparse
import sys
import time
from contextlib import nullcontext
from functools import partial

from tests.sim.access import run_access
from tests.sim.lost_store import run_lost_store
from tests.sim.mutants import MUTANTS
from tests.sim.oracle import Violation
from tests.sim.quorum import mutants as quorum_mutants
from tests.sim.quorum import run as quorum_run
from tests.sim.run import run_replay, run_resizing, run_seed, run_survivable, run_updates
from tests.sim.short_leases import run_short_leases


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.sim")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--count", type=int, default=1)
    parser.add_argument("--trace", action="store_true")
    parser.add_argument("--everything", action="store_true", help="each kind of fault in each seed")
    parser.add_argument("--quorum", action="store_true", help="the seeds of mode: quorum")
    parser.add_argument("--resizing", action="store_true", help="the seeds in which the group shrinks and grows")
    parser.add_argument("--replay", action="store_true", help="the seeds in which replay certifies checkpoints")
    parser.add_argument("--updates", action="store_true", help="the seeds in which the operator updates the code")
    parser.add_argument("--survivable", action="store_true", help="the seeds with a long setup and a passing error")
    parser.add_argument("--access", action="store_true", help="the seeds in which hosts ask for the secret")
    parser.add_argument("--lost-store", action="store_true", help="the seeds with lost, new and cut-off stores")
    parser.add_argument("--short-leases", action="store_true", help="the seeds in which the lease in force changes")
    parser.add_argument("--mutant", choices=sorted(MUTANTS | quorum_mutants.MUTANTS))
    args = parser.parse_args()
    play = quorum_run.run_seed if args.quorum else partial(run_seed, everything=args.everything)
    play = run_resizing if args.resizing else run_replay if args.replay else play
    play = run_updates if args.updates else run_survivable if args.survivable else play
    play = run_access if args.access else run_lost_store if args.lost_store else play
    play = run_short_leases if args.short_leases else play
    began, bad = time.monotonic(), 0
    for seed in range(args.seed, args.seed + args.count):
        try:
            with (MUTANTS | quorum_mutants.MUTANTS).get(args.mutant, nullcontext)():
                world = play(seed, trace=args.trace)
        except Violation as violation:
            bad += 1
            print(f"seed {seed}: {violation}", flush=True)
            continue
        if args.count == 1:
            codes = sorted((p.name, p.exit_code) for p in world.processes)
            print(f"seed {seed}: {world.digest()} {codes}")
    took = time.monotonic() - began
    print(f"{args.count} seeds, {bad} violations, {args.count / took:.1f} seeds/s")
    return 1 if bad else 0


if __name__ == "__main__":
    sys.exit(main())
