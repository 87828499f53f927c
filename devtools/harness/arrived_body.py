"""A request body in memory, for the gateway's decoders."""

import io


class ArrivedBody(io.BytesIO):
    """A body that has arrived completely."""

    def read_arrived(self, view: memoryview) -> int:
        """See `Decoder.read_arrived`."""
        return self.readinto(view)
