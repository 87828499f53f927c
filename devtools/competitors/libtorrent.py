"""libtorrent: a seeder and a leecher, both running `devtools/competitors/torrent.py` in the package's environment."""

from __future__ import annotations

from pathlib import Path

from devtools.competitors.base import Competitor, Features, environment, first_line, until
from devtools.harness.cluster import ROOT, free_port
from devtools.harness.processes import Cost

PACKAGE = "libtorrent"
PROGRAM = str(ROOT / "devtools" / "competitors" / "torrent.py")


class Libtorrent(Competitor):
    """A store creates the torrent, which reads and hashes the file. A fetch uses one leecher and one seeder."""

    name = "libtorrent"
    does = Features("1", "no", "SHA-256 / SHA-1", "no", "no")
    note = "store is only hashing: no copy is made; TCP only"
    pypi = PACKAGE

    @classmethod
    def version(cls) -> str:
        """Return the library's version."""
        return first_line([*cls._python(), "-c", "import libtorrent; print(libtorrent.__version__)"])

    @staticmethod
    def _python() -> list[str]:
        # -P keeps the program's directory off sys.path, where this module would shadow the package.
        return [environment(PACKAGE, "python"), "-P", "-W", "ignore"]

    def _torrent(self, source: Path) -> Path:
        return self.folder / f"{source.name}.torrent"

    def store(self, source: Path) -> Cost:
        """Create the torrent, then seed it. Starting the seeder is not timed."""
        torrent, port = self._torrent(source), free_port()
        cost = self.run(*self._python(), PROGRAM, "make", str(source), str(torrent))
        ready = torrent.with_suffix(".ready")
        self.daemon(*self._python(), PROGRAM, "seed", str(torrent), str(source.parent), str(port), str(ready))
        until(ready.exists, "the seeder has checked its file")
        self._port = port
        return cost

    def fetch(self, source: Path, target: Path) -> Cost:
        """Download with a leecher whose only peer is the seeder."""
        target.parent.mkdir(exist_ok=True)
        leech_dir = self.folder / f"{target.name}.leech"
        cost = self.run(*self._python(), PROGRAM, "get", str(self._torrent(source)), str(leech_dir), str(self._port))
        (leech_dir / source.name).rename(target)
        return cost

    download = store
    get = fetch
