"""What the tests of ``lmres update`` edit. With CHANGE_AT, the unedited program makes the same change at that step."""

import os
import time

from common import pace

LEARNING_RATE = 0.001
NEW_RATE = 0.004
STEPS = 40
CHANGE_AT = int(os.environ.get("CHANGE_AT", STEPS))


def final_loss(loss, steps_made):
    is_changed = steps_made >= CHANGE_AT
    return loss + 0.1 * loss.square() if is_changed else loss


def after_step(step, scheduler):
    pace(step)
    # log
    if step == CHANGE_AT:
        groups = scheduler.optimizer.param_groups
        scheduler.base_lrs = [NEW_RATE] * len(groups)
        for group, rate in zip(groups, scheduler.get_lr(), strict=True):
            group["lr"] = rate
    elif step >= int(os.environ.get("SLOW_FROM", STEPS)) and LEARNING_RATE != NEW_RATE:
        time.sleep(1.5)  # leaves time for the update
