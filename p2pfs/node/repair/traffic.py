"""Samples client read and write traffic every few seconds, and keeps one hour of history."""

from __future__ import annotations

from array import array

from p2pfs import green, metrics
from p2pfs.core.stats import STEP_S, STEPS, Traffic

STORING = {"STORE", "IMPORT", "WRITE"}
READING = {"READ", "READS", "OBJECTS", "FETCH", "POUR", "RESOLVE", "BLOCK", "EXPORT"}
WIDTH = len(Traffic._fields)


class TrafficLog:
    """A ring buffer of samples taken from the metrics, with a fixed size of about 14 KB."""

    def __init__(self) -> None:
        self._steps = array("q", bytes(8 * STEPS * WIDTH))
        self._count = 0
        self._before = _now()
        self._group = green.Group("traffic")

    def start(self) -> None:
        """Start taking a sample every STEP_S seconds."""
        self._group.loop("note", self._note, first_s=STEP_S)

    def stop(self) -> None:
        """Stop sampling."""
        self._group.close()

    def _note(self) -> float:
        now = _now()
        at = self._count % STEPS * WIDTH
        self._steps[at : at + WIDTH] = array("q", [new - old for new, old in zip(now, self._before, strict=True)])
        self._before = now
        self._count += 1
        return STEP_S

    def hour(self) -> list[Traffic]:
        """Return the recorded samples, oldest first."""
        return [
            Traffic(*self._steps[number % STEPS * WIDTH :][:WIDTH])
            for number in range(max(0, self._count - STEPS), self._count)
        ]


def _now() -> Traffic:
    of_clients = [(verb, found) for (door, verb), found in metrics.all_traffic() if door != "member"]
    storing = [found for verb, found in of_clients if verb in STORING]
    reading = [found for verb, found in of_clients if verb in READING]
    return Traffic(
        stored_bytes=sum(found.received_bytes for found in storing),
        read_bytes=sum(found.sent_bytes for found in reading),
        requests=sum(sum(found.counts) for found in storing + reading),
        reads=int(metrics.BLOCKS_READ.value), read_ms=int(1000 * metrics.READ_SECONDS.value),
    )
