"""What differs when a row runs on the simulated GPU: its reference is two clean runs, and false alarms count."""

from __future__ import annotations

import re
import signal
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import chain

from tests.contract.resume_kit import Life
from tests.corpus.bench import Missing
from tests.corpus.effects import Left
from tests.corpus.row import Attempt
from tests.device.tolerance import abridged, deviations, typical_tolerance

_PLACEMENT = re.compile(r"^fakecuda: (\d+) forwards on the device, (\d+) on the host$", re.MULTILINE)
_ERROR = re.compile(r"^(?:\[rank\d+\]: )?([\w.]*(?:Error|Exception|Unsupported)(?::.*)?)$", re.MULTILINE)
_COMPLAINT = re.compile(r"^.*\blmres\b.*(?:replay failed|failed to capture a snapshot|not protected).*$", re.MULTILINE)


@dataclass(frozen=True)
class Outcome:
    """A run without lmres, and what it has left in files and servers."""

    life: Life
    left: Left


@dataclass(frozen=True)
class Reference:
    """What a run with a failure is compared with. ``control`` is a second clean run with other noise, or None on the
    CPU. ``more_controls`` make further clean runs, in case those two are close by chance. The methods replace each
    value that is within the noise by that of the clean run."""

    clean: Outcome
    control: Outcome | None = None
    more_controls: Sequence[Callable[[], Outcome]] = ()
    is_noisy: bool = True

    def denoised(self, attempt: Attempt) -> Attempt:
        if self.control is None:
            return attempt
        controls = self.control.life.last_words
        words = []
        for rank, (found, clean) in enumerate(zip(attempt.words, attempt.clean_words, strict=True)):
            more_controls = (run().life.last_words[rank] for run in self.more_controls)
            wrong = deviations(found, clean, controls[rank], more_controls, is_noisy=self.is_noisy)
            words.append(f"{len(wrong)} deviations: {wrong[0]}" if wrong else abridged(clean))
        return replace(
            attempt,
            words=words,
            clean_words=[abridged(each) for each in attempt.clean_words],
            tolerance=typical_tolerance(attempt.clean_words[0], controls[0]),
        )

    def denoised_effects(self, left: Left) -> Left:
        """Of a binary file that differs between the clean runs, only the presence is compared."""
        if self.control is None:
            return left
        denoised = dict(left)
        for name, found in left.items():
            clean, control = self.clean.left.get(name), self.control.left.get(name)
            if all(isinstance(each, list) for each in (found, clean, control)):
                denoised[name] = self._denoised_records(name, found)
            elif all(isinstance(each, dict) for each in (found, clean, control)) and clean != control:
                denoised[name] = clean
        return denoised

    def _denoised_records(self, name: str, records: list[str]) -> list[str]:
        clean = self.clean.left[name]
        for control in chain([self.control], (run() for run in self.more_controls)):
            records = list(_matching_records(records, clean, control.left.get(name, ()), is_noisy=self.is_noisy))
            if set(records) <= set(clean):
                break
        return records


def _matching_records(
    found: Sequence[str], clean: Sequence[str], control: Sequence[str], *, is_noisy: bool
) -> Iterator[str]:
    """Yield the clean run's counterpart of each record. Two losses can be within the noise of each other, so a
    counterpart is used twice only if no other one fits."""
    unmatched = Counter(clean)
    for record in found:
        match = record
        if unmatched[record] <= 0:
            pairs = zip(clean, control, strict=False)
            near = [wanted for wanted, other in pairs if not deviations(record, wanted, other, is_noisy=is_noisy)]
            match = max(near, key=lambda wanted: unmatched[wanted] > 0, default=record)
        unmatched[match] -= 1
        yield match


def check_placement(clean: Life, *, offloads: bool = False) -> None:
    """Raise Missing unless this run without lmres has succeeded, with all its models on the device.

    ``offloads``: some parameters may be on the host when their module is called.
    """
    assert -signal.SIGALRM not in clean.codes, f"the clean run has timed out: {clean.err}"
    if any(clean.codes):
        errors = [found[-1] for text in clean.err if (found := _ERROR.findall(text))]
        raise Missing(f"fails on the device without lmres: {errors[0] if errors else str(clean.codes):.200}")
    for text in clean.err:
        counts = _PLACEMENT.search(text)
        if counts is None or not int(counts[1]) or (int(counts[2]) and not offloads):
            raise Missing(f"its model is not on the device: {counts[0] if counts else 'no report'}")


def complaints(log: str) -> list[str]:
    """Return the lines in which lmres reports a failure of its own."""
    return list(dict.fromkeys(_COMPLAINT.findall(log)))


def alarms(*lives: Life) -> list[str]:
    """Return what lmres has reported in these runs and should not report of a healthy program."""
    notes = [str(note) for life in lives for kind in ("off", "numbers", "nonfinite") for note in life.noted(kind)]
    notes += [note[3] for life in lives for note in life.noted("replays") if "replay failed" in note[3]]
    return [*dict.fromkeys(notes), *complaints("\n".join(text for life in lives for text in life.err))]
