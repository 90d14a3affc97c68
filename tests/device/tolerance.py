"""Compare the output of programs on a noisy device.

Training amplifies rounding noise by very different factors. Adam, for example, turns the noise in a gradient that
should be zero into a whole update. So the tolerance of each value is measured, as the distance between two clean runs.
"""

from __future__ import annotations

import math
import re
import statistics
from collections.abc import Iterable, Mapping

CLEAN_SEEDS = ("clean", "control")
"""The seeds of the two clean runs. They serve as the reference for all other seeds."""
FACTOR = 30
"""A value may be this many times as far from the clean run as the control run is."""
TENSOR_FLOOR = 1e-5
NUMBER_FLOOR = 1e-3
"""The least relative tolerances. A single number needs more, because the two clean runs may agree in it by chance."""
ZERO_FLOOR = 1e-6
"""The least absolute tolerance of a number. A sum that should be zero consists only of noise."""
_SKETCH = r"<\w+:[-+.,\w]+>"
_NUMBER = r"-?\d+\.\d+(?:e[-+]\d+)?"
_VALUES = re.compile(rf"({_SKETCH}|{_NUMBER}|\b[0-9a-f]{{8,}}\b)")
"""A tensor as ``fakecuda.sketch`` prints it, a float, or a hash."""


def deviations(
    found: str, clean: str, control: str, more_controls: Iterable[str] = (), *, is_noisy: bool = True
) -> list[str]:
    """Return a sentence for each part of the text ``found`` that differs from ``clean`` by more than the noise.

    Args:
        found: The text to check.
        clean: The same text from a clean run.
        control: The same text from another clean run. A hash is compared only if the two agree in it.
        more_controls: The texts of further clean runs, which are read only while a value deviates. Two runs can be
            close by chance, for example in an accuracy, or in the momentum of a gradient that is only noise.
        is_noisy: Whether the runs had noise. Without it, a text that the clean runs agree in must be equal.
    """
    if _VALUES.split(found)[::2] != _VALUES.split(clean)[::2]:
        return [f"{abridged(found)!r} instead of {abridged(clean)!r}"]
    wrong = _deviating_values(found, clean, control, is_noisy=is_noisy)
    others = iter(more_controls)
    while wrong and (other := next(others, None)) is not None:
        still_wrong = _deviating_values(found, clean, other, is_noisy=is_noisy)
        wrong = {index: sentence for index, sentence in wrong.items() if index in still_wrong}
    return list(wrong.values())


def _deviating_values(found: str, clean: str, control: str, *, is_noisy: bool) -> dict[int, str]:
    found_values, clean_values, control_values = (_VALUES.findall(text) for text in (found, clean, control))
    if len(control_values) != len(clean_values):
        control_values = clean_values
    is_exact = clean == control and not is_noisy
    values = zip(found_values, clean_values, control_values, strict=True)
    return {
        index: f"value {index} is {value:.60}, and {wanted:.60} or {other:.60} in the clean runs"
        for index, (value, wanted, other) in enumerate(values)
        if value != wanted and (is_exact or not _is_near(value, wanted, other))
    }


def has_noise(env: Mapping[str, str]) -> bool:
    """Return whether the simulated GPU adds noise in a process with these environment variables."""
    return env.get("FAKECUDA_NOISE") != "0"


def typical_tolerance(clean: str, control: str) -> float:
    """Return the median of the relative tolerances of the tensors in a text, which shows how strict a comparison is."""
    pairs = zip(re.findall(_SKETCH, clean), re.findall(_SKETCH, control), strict=False)
    shares = [_tolerance(one, other) / norm for one, other in pairs if (norm := _numbers(one)[0]) > 0]
    return statistics.median(shares) if shares else 0.0


def abridged(text: str) -> str:
    return re.sub(f"({_SKETCH})+", "<tensors>", text)


def _is_near(found: str, clean: str, control: str) -> bool:
    values = found, clean, control
    if all(re.fullmatch(_SKETCH, each) for each in values):
        is_on_same_device = found.partition(":")[0] == clean.partition(":")[0]
        return is_on_same_device and math.dist(_numbers(found), _numbers(clean)) <= _tolerance(clean, control)
    if all(re.fullmatch(_NUMBER, each) for each in values):
        value, wanted, other = map(float, values)
        return abs(value - wanted) <= max(FACTOR * abs(other - wanted), NUMBER_FLOOR * abs(wanted), ZERO_FLOOR)
    return clean != control and clean.isalnum()


def _tolerance(clean: str, control: str) -> float:
    return max(FACTOR * math.dist(_numbers(clean), _numbers(control)), TENSOR_FLOOR * _numbers(clean)[0])


def _numbers(sketch: str) -> list[float]:
    return [float(each) for each in sketch[:-1].partition(":")[2].split(",")]
