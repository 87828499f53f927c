"""The child process of test_disk_crashes.py, run as `python crashing_writer.py FOLDER SEED`.

It puts blocks from several threads until it is killed, and prints the hash of each block that is durable.
"""

import os
import random
import sys
import threading

from p2pfs.disks.blocks.disk_store import DiskStore
from p2pfs.formats.ipld.multihash import SHA2_256, multihash


def main(folder: str, seed: int) -> None:
    store = DiskStore(folder)

    def put_forever(number: int) -> None:
        rng = random.Random(seed * 100 + number)
        while True:
            count, max_size = rng.choice(((1, 1_000_000), (1, 4096), (10, 4096)))
            payloads = [memoryview(rng.randbytes(rng.randrange(1, max_size))) for _ in range(count)]
            blocks = [(multihash(SHA2_256, data), data) for data in payloads]
            store.put_many(blocks)
            # A single write keeps the lines of different threads from interleaving.
            os.write(1, b"".join(block.hex().encode("ascii") + b"\n" for block, _ in blocks))

    threads = [threading.Thread(target=put_forever, args=(number,)) for number in range(4)]
    for thread in threads:
        thread.start()


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
