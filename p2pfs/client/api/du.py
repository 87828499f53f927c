"""The client method that reports what names and folders take."""

from collections.abc import Callable

from p2pfs.client.api.client_base import ClientBase
from p2pfs.client.argument_checks import checks_arguments
lazy from p2pfs.du.verbs import DU, DiskUsage, DuRequest


@checks_arguments
class DuApi(ClientBase):
    """The space of pins and buckets."""

    def du(
        self, prefix: str = "", *, fresh: bool = False, progress: Callable[[float], object] | None = None
    ) -> DiskUsage:
        """Return what a name, a folder, `s3://BUCKET[/KEY]` or everything takes, and what removing it would free.

        The node counts all content for that. If this takes over five seconds, it returns its last figures, which were
        true at the time `counted`. With `fresh`, or if it has none, the call waits, and `progress` gets the share that
        is done. Raises NotFound.
        """
        deadline, since = self._deadline(), None
        while True:
            answer = self._calls.call(deadline, DU, DuRequest(prefix, since=since, recount=bool(fresh)))
            if answer.usage is not None and (answer.is_current or not fresh):
                return answer.usage
            since = answer.since
            if progress is not None:
                progress(answer.progress or 0.0)
