"""A chain of jobs of ``programs/stops_itself.py``."""

import itertools

from tests.contract.resume_kit import Trial

STEPS = list(range(1, 21))


def steps(life):
    return [int(line.split()[1]) for line in life.out[0].splitlines() if line.startswith("step ")]


def chain(nursery, folder, shape, *, saves=False, jobs=5, **more):
    """Run the jobs. Check that they make each step once, end like one job, and that a further one makes none."""
    (folder / "own").mkdir()
    trial = Trial(nursery, folder, "stops_itself.py", shape, *[str(folder / "own")] * saves, **more)
    lives = [trial.recorded(*STEPS)]
    while len(lives) < jobs:
        (kind, last), *_ = lives[-1].noted("stopped") or lives[-1].noted("loop_ended")
        settings = {"is_new_job": True, "is_finished": kind == "loop_ended"}
        lives.append(trial.resumed(last, keep=STEPS[last:], settings=settings))
        assert not any(lives[-1].codes), lives[-1].err
    made = [steps(life) for life in lives]
    assert list(itertools.chain(*made)) == STEPS and not made[-1] and min(map(len, made[:3])) >= 5, made
    clean = trial.live("clean", "clean", arguments=(shape,), env={"LIMIT": "99"})
    assert lives[-1].last_words == clean.last_words
    return lives
