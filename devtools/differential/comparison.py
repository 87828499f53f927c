"""Compares the responses of p2pfs with MinIO's transcript of a sequence, and saves and loads such transcripts."""

import json
import lzma
import re
from typing import NamedTuple

from devtools.differential.known import KNOWN, Known
from devtools.differential.sequences import Request
from devtools.differential.transcripts import Exchange, transcript
from devtools.harness.cluster import ROOT

RECORDING = ROOT / "tests" / "vectors" / "s3" / "minio.json.xz"


class Difference(NamedTuple):
    """A response field in which the two servers differ."""

    step: int
    request: Request
    field: str
    ours: str
    minio: str

    @property
    def known(self) -> Known | None:
        """The matching entry in the table of known differences, if any."""
        return next((
            row for row in KNOWN
            if all(map(re.fullmatch, (row.field, row.ours, row.minio), (self.field, self.ours, self.minio)))
            and re.match(row.request, str(self.request))
        ), None)

    def __str__(self) -> str:
        return f"step {self.step}: {self.request}\n  {self.field}: p2pfs {self.ours!r}, MinIO {self.minio!r}"


class Comparison(NamedTuple):
    """The result for one sequence."""

    steps: int
    """The number of steps compared."""
    is_complete: bool
    """The final state was compared, too."""
    differences: list[Difference]

    @property
    def unknown(self) -> list[Difference]:
        """The differences that are not in the table."""
        return [difference for difference in self.differences if not difference.known]


def compare(port: int, bucket: str, minio: list[Exchange]) -> Comparison:
    """Send p2pfs the requests of MinIO's transcript and compare the responses.

    The comparison stops once a write has left the buckets different, since later responses would only repeat that.
    """
    ours = transcript(port, bucket, (step.request for step in minio))
    differences: list[Difference] = []
    for number, ((request, left), (_, right)) in enumerate(zip(ours, minio, strict=True)):
        names = ["status"] if left["status"] != right["status"] else sorted(left | right)
        found = [Difference(number, request, name, left.get(name, ""), right.get(name, ""))
                 for name in names if left.get(name) != right.get(name)]
        differences += found
        one_wrote = request.method not in ("GET", "HEAD") and (left["status"] < "300") != (right["status"] < "300")
        if one_wrote or any(it.known and it.known.diverges for it in found):
            return Comparison(number + 1, False, differences)
    return Comparison(len(minio), True, differences)


def record(transcripts: dict[int, list[Exchange]]) -> None:
    """Save MinIO's transcripts by seed. They include their requests, so they stay valid if the generator changes."""
    RECORDING.write_bytes(lzma.compress(json.dumps(transcripts).encode()))


def recorded() -> dict[int, list[Exchange]]:
    """Load the transcripts that `record` saved."""
    return {
        int(seed): [Exchange(Request(*request), fields) for request, fields in steps]
        for seed, steps in json.loads(lzma.decompress(RECORDING.read_bytes())).items()
    }
