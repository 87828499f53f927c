"""Tells a download what the source of a version was like. What no notes say is taken as private, and as not deleted."""

import functools
from collections.abc import Callable, Sequence

from p2pfs.formats.source_notes import SourceNotes, covers, parents
from p2pfs.local.gitignore import Patterns, decode_path


class Origin:
    """Answers questions about the entries below one stored entry, each given by the components of its path."""

    def __init__(
        self, notes: Sequence[SourceNotes] = (), base: Sequence[bytes] = (), *, force: bool = False,
        use_umask: bool = False, has_links: bool = True, on_assumed_private: Callable[[], object] | None = None,
    ) -> None:
        """`notes` are those of each pin that the REF may mean, and `base` is its path below their root.

        `force` is the user's word that a version without notes is complete, and `use_umask` that nothing is private.
        `on_assumed_private` is called whenever an entry counts as private only because there are no notes.
        """
        self.knows_gaps = force or (bool(notes) and not any(it.has_more_gaps for it in notes))
        self.has_links = has_links
        """Whether the source's symbolic links would have been stored."""
        self._base = tuple(base)
        self._gaps = {path for it in notes for path in it.gaps}
        self._private = set() if use_umask else {path for it in notes for path in it.private}
        self._assumes_private = not notes and not use_umask
        self._on_assumed_private = on_assumed_private
        self._rules = [_Rules(it) for it in notes if it.excludes or it.ignore_files]

    def is_private(self, names: Sequence[bytes] = ()) -> bool:
        """Return whether other users could not read an entry."""
        if self._assumes_private and self._on_assumed_private:
            self._on_assumed_private()
        return self._assumes_private or self._covers(self._private, names)

    @property
    def holds_private(self) -> bool:
        """Whether the stored entry or anything in it was private."""
        base = self._path(())
        return self.is_private() or any(base in parents(path) for path in self._private)

    def was_left_out(self, names: Sequence[bytes], is_folder: bool) -> bool:
        """Return whether the store would have left out an entry of a directory that it entered."""
        return self._covers(self._gaps, names) or any(it.excludes(self._path(names), is_folder) for it in self._rules)

    def _covers(self, paths: set[str], names: Sequence[bytes]) -> bool:
        return bool(paths) and covers(paths, self._path(names))

    def _path(self, names: Sequence[bytes]) -> str:
        return decode_path(b"/".join((*self._base, *names)))


class _Rules:
    """The exclude patterns of one store. They are compiled when they are needed, which is only for a deletion."""

    def __init__(self, notes: SourceNotes) -> None:
        self._given = notes.excludes
        self._files = dict(notes.ignore_files)
        self._compiled = functools.cache(lambda lines: Patterns(lines, "the notes of the version"))

    def excludes(self, path: str, is_folder: bool) -> bool:
        in_tree = ((folder, self._files[folder]) for folder in parents(path) if folder in self._files)
        for folder, lines in (*(("", it) for it in self._given), *in_tree):
            verdict = self._compiled(lines).excludes(path[len(folder) :].removeprefix("/"), is_folder)
            if verdict is not None:
                return verdict
        return False
