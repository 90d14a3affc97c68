"""Log the size, the rate and the remaining time of a state transfer, during which all replicas wait."""

import logging
import time

from lmres.system.formatting import format_bytes, format_rate

log = logging.getLogger("lmres")

FIRST_REPORT_S = 2.0
REPORT_INTERVAL_S = 15.0


class TransferLog:
    """Logs one transfer on one of its two sides.

    Args:
        subject: What is transferred, such as "the state to replica 1". If empty, nothing is logged.
        total_bytes: The size of the transfer.
        is_sender: Whether this process sends.
    """

    def __init__(self, subject: str, total_bytes: int, *, is_sender: bool) -> None:
        self._subject = subject
        self._total_bytes = total_bytes
        self._verb = "sent" if is_sender else "received"
        self._start_s = time.monotonic()
        self._due_s = self._start_s + FIRST_REPORT_S
        if subject:
            action = "sending" if is_sender else "receiving"
            log.info("%s %s (%s); all replicas wait until it has arrived", action, subject, format_bytes(total_bytes))

    def update(self, done_bytes: int) -> None:
        """Record how many bytes have been transferred, and log the progress if that is due."""
        now_s = time.monotonic()
        if not self._subject or now_s < self._due_s or not 0 < done_bytes < self._total_bytes:
            return
        self._due_s = now_s + REPORT_INTERVAL_S
        bytes_per_s = done_bytes / (now_s - self._start_s)
        log.info(
            "%s %d %% of %s (%s) at %s; about %.0f s remain",
            self._verb,
            100 * done_bytes // self._total_bytes,
            self._subject,
            format_bytes(self._total_bytes),
            format_rate(bytes_per_s),
            max(1.0, (self._total_bytes - done_bytes) / bytes_per_s),
        )

    def finish(self, link: str = "") -> None:
        """Log the end of the transfer, and the link that it took if that is not the process group's."""
        if self._subject:
            elapsed_s = time.monotonic() - self._start_s
            log.info(
                "%s %s (%s) in %.2f s (%s)%s",
                self._verb,
                self._subject,
                format_bytes(self._total_bytes),
                elapsed_s,
                format_rate(self._total_bytes / elapsed_s),
                f" over {link}" if link else "",
            )
