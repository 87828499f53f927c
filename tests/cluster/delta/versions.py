"""Makes files and trees, and edits them at random."""

import os
import shutil
from pathlib import Path

MIB = 1 << 20


def make_tree(path, rng, folders, files, size=700):
    for folder in range(folders):
        (path / f"d{folder}").mkdir(parents=True)
        for number in range(files):
            (path / f"d{folder}" / f"file-{number:05}.bin").write_bytes(rng.randbytes(size))
    return path


def in_one_place(data, rng):
    start = len(data) // 3
    return data[:start] + rng.randbytes(MIB) + data[start + MIB :]


def shifted(data, rng):
    return rng.randbytes(24) + in_one_place(data, rng)


def some_pages(data, rng, count=20):
    result = bytearray(data)
    for page in rng.sample(range(len(data) // 4096), count):
        result[page * 4096 : (page + 1) * 4096] = rng.randbytes(4096)
    return bytes(result)


def random_size(rng):
    return rng.choice([0, 1, 4096, 4097, 65536, 65537, MIB, MIB + 1, rng.randrange(70_000), rng.randrange(3 * MIB)])


def edit(root, rng):
    """Make one change of any kind below a directory."""
    paths = sorted(Path(folder, name) for folder, *names in os.walk(root) for name in (*names[0], *names[1]))
    folders = [root, *(it for it in paths if it.is_dir() and not it.is_symlink())]
    files = [it for it in paths if it.is_file() and not it.is_symlink()]
    new = rng.choice(folders) / f"n{rng.randrange(10**6)}"
    kind = rng.choice(["add", "add", "folder", "link", *["splice", "splice", "copy", "touch"] * bool(files),
                       *["rename", "remove", "retype"] * bool(paths)])
    if kind == "add":
        new.write_bytes(rng.choice([rng.randbytes, rng.randbytes, bytes])(random_size(rng)))
    elif kind == "folder":
        new.mkdir()
    elif kind == "link":
        new.symlink_to(f"target{rng.randrange(3)}")
    elif kind == "splice":
        data = (file := rng.choice(files)).read_bytes()
        start = rng.randint(0, len(data))
        file.write_bytes(data[:start] + rng.randbytes(rng.randrange(5000)) + data[start + rng.choice([0, 100, MIB]) :])
    elif kind == "copy":
        shutil.copy(rng.choice(files), new)
    elif kind == "touch":
        os.utime(rng.choice(files), (1, rng.randrange(10**9)))
    elif kind == "rename":
        if not new.is_relative_to(old := rng.choice(paths)):
            old.rename(new)
    else:
        was_folder = (old := rng.choice(paths)) in folders
        (shutil.rmtree if was_folder else os.unlink)(old)
        if kind == "retype":
            old.write_bytes(rng.randbytes(random_size(rng))) if was_folder else old.mkdir()
