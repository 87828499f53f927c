"""A node with disks that loses its data directory."""

import io
import shutil
import subprocess
from pathlib import Path

from devtools.harness.block_copies import block_copies
from devtools.harness.cluster import NODE, Node, clean_environment, free_port, run
from p2pfs import Client

WAIT_S = 90.0


def add_disks(node: Node, count: int) -> list[Path]:
    disks = [node.folder / f"{node.name}-disk{number}" for number in range(count)]
    for disk in disks:
        disk.mkdir()
    node.options |= {
        "storage.disks": ",".join(map(str, disks)), "storage.disk_timeout": "60s",
        "s3.listen": f"127.0.0.1:{free_port()}",
    }
    return disks


def command(node: Node, *argv: str) -> subprocess.CompletedProcess[str]:
    options = [word for key, value in node.options.items() for word in ("-o", f"{key}={value}")]
    return run(NODE, *argv, "-c", str(node.config), *options, env=clean_environment(), timeout=WAIT_S)


def store(node: Node, name: str) -> str:
    with Client(str(node.control)) as client:
        return str(client.store(io.BytesIO(name.encode() * 1000), name=name).cid)


def pins(node: Node) -> set[str]:
    with Client(str(node.control)) as client:
        names = {row.name for row in client.pins()}
        assert all(b"".join(client.read(name)) == name.encode() * 1000 for name in names)
    return names


def lose_data_dir(node: Node) -> None:
    shutil.rmtree(node.data_dir)
    node.data_dir.mkdir()


def blocks(disks: list[Path]) -> set[str]:
    return {it.name for it in block_copies(*disks)}
