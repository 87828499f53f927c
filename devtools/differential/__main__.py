"""Send seeded sequences of S3 requests to MinIO and to p2pfs, and print the differences that known.py does not list.

Usage: differential [--first=SEED] [--seeds=N] [--steps=N] [--record]

Options:
  --first=SEED  the first seed [default: 0]
  --seeds=N     how many sequences, each in a bucket of its own [default: 200]
  --steps=N     requests in a sequence [default: 40]
  --record      keep MinIO's answers for CI, which has no MinIO

Exit code 1: there is such a difference, or minio is not on PATH.
"""

import shutil
import sys
import tempfile
from pathlib import Path

from docopt import docopt

from devtools.differential import sessions
from devtools.differential.comparison import Comparison, compare, record
from devtools.differential.sequences import sequence
from devtools.differential.transcripts import Exchange, transcript
from devtools.harness import minio
from devtools.harness.cluster import Cluster, free_port
from devtools.harness.s3 import make_key


def main() -> None:
    """Compare one MinIO server with one node, both on loopback."""
    options = docopt(__doc__)
    if not shutil.which("minio"):
        sys.exit(minio.MISSING)
    first, seeds, steps = (int(options[name]) for name in ("--first", "--seeds", "--steps"))
    transcripts: dict[int, list[Exchange]] = {}
    results: list[Comparison] = []
    with tempfile.TemporaryDirectory() as folder, minio.running(Path(folder) / "minio") as minio_port:
        cluster, port = Cluster(Path(folder), 1), free_port()
        cluster[0].options["s3.listen"] = f"127.0.0.1:{port}"
        with cluster:
            make_key(cluster[0].control)
            minio_sessions = sessions.outcomes(minio_port)
            session_differences = sessions.unknown_differences(sessions.outcomes(port), minio_sessions)
            print(*session_differences, f"{len(minio_sessions)} uses of sessions compared", sep="\n", flush=True)
            for seed in range(first, first + seeds):
                bucket = f"seed-{seed}"
                transcripts[seed] = list(transcript(minio_port, bucket, sequence(seed, steps), read_state=True))
                results.append(compare(port, bucket, transcripts[seed]))
                for difference in results[-1].unknown:
                    print(f"seed {seed}, {difference}", flush=True)
    if options["--record"]:
        record(transcripts)
        sessions.record(minio_sessions)
    unknown = len(session_differences) + sum(len(result.unknown) for result in results)
    print(f"{sum(result.steps for result in results)} requests compared; {sum(it.is_complete for it in results)} of "
          f"{seeds} sequences up to their final state; {unknown} differences that known.py does not list")
    sys.exit(bool(unknown))


if __name__ == "__main__":
    main()
