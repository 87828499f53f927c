"""Client methods that search the versions of pins: for the changes of one path, and for paths that match."""

from collections.abc import Generator

from p2pfs import errors
from p2pfs.client.api.client_base import ClientBase
from p2pfs.client.argument_checks import Ref, checks_arguments, ref_text
from p2pfs.client.rpc.calls import ResponseStream
from p2pfs.client.share import is_share_link
from p2pfs.formats.crypt import is_link
lazy from p2pfs.pins.search.verbs import (
    CHANGES,
    FIND,
    ChangesEnd,
    ChangesRequest,
    FindEnd,
    FindRequest,
    Match,
    PathChange,
)


@checks_arguments
class SearchApi(ClientBase):
    """The node does the searching, so each method is one request.

    If some directories cannot be read, a method yields what the others have, and then raises Unavailable.
    """

    def changes(self, path: str) -> ResponseStream[PathChange, None]:
        """Stream the versions in which `NAME/path` was added, changed or removed, newest first.

        The path may be a file or a directory inside the stored one. Raises NotFound if no version has it.
        """
        return ResponseStream(_complete(self._rows(CHANGES, ChangesRequest(_no_link(path)))))

    def find(self, pattern: str, within: Ref = "", *, all_versions: bool = False) -> ResponseStream[Match, None]:
        """Stream the names, and the entries of stored directories, that match a pattern.

        Plain text matches any part of a file's name; `*.md` and `docs/**/*.md` match as in .gitignore. Case matters
        only if the pattern has a capital. `within` is a folder of names or a REF. With `all_versions`, what later
        versions have changed or removed is found too, once for each state. Raises NotFound only for `within`.
        """
        request = FindRequest(_no_link(pattern), _no_link(ref_text(within)), bool(all_versions))
        return ResponseStream(_complete(self._rows(FIND, request)))


def _no_link(text: str) -> str:
    """A link has a secret, which must not reach the node."""
    if is_link(text) or is_share_link(text):
        raise errors.UsageError("a link cannot be searched; for encrypted content, p2pfs-cli ls -r LINK lists it")
    return text


def _complete[Row](rows: ResponseStream[Row, ChangesEnd] | ResponseStream[Row, FindEnd]) -> Generator[Row]:
    yield from rows
    places, examples = rows.end.unreadable
    if places:
        error = errors.Unavailable(f"the result is incomplete: {places} of the directories or files cannot be read")
        for example in examples:
            error.add_note(example)
        raise error
