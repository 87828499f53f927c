"""Parses the form of a browser-based POST upload: the fields first, then `file`, which is streamed."""

from collections.abc import Callable
from typing import Protocol

from werkzeug.exceptions import RequestEntityTooLarge
from werkzeug.http import parse_options_header
from werkzeug.sansio.multipart import Data, Epilogue, Event, Field, File, MultipartDecoder, NeedData

from p2pfs.gateway.s3 import inputs
from p2pfs.gateway.s3.payload import BodyReader, take_arrived
from p2pfs.s3_formats.error_codes import S3Error

MAX_FIELDS = 100
MAX_FIELD_BYTES = 20 * 1024
"""The limit for all fields together."""
_CHUNK_BYTES = 32 * 1024


class FormBody(BodyReader, Protocol):
    """A body that can also be waited for."""

    def read(self, size: int, /) -> bytes:
        """Wait for up to `size` bytes. Returns b"" at EOF."""


class Form:
    """One `multipart/form-data` body. Raises S3Error MalformedPOSTRequest."""

    def __init__(self, source: FormBody, content_type: str) -> None:
        kind, options = parse_options_header(content_type)
        if kind != "multipart/form-data" or not options.get("boundary"):
            raise S3Error("PreconditionFailed", "Bucket POST must be of the enclosure-type multipart/form-data")
        self._source = source
        self._decoder = MultipartDecoder(options["boundary"].encode(), 4 * _CHUNK_BYTES, max_parts=MAX_FIELDS)
        self._buffer = b""
        """File data that was decoded but not yet consumed."""
        self._has_more = True
        self.fields: dict[str, str] = {}
        """The fields before the file, by lowercase name."""
        self.filename = ""
        self._read_fields()

    def read_arrived(self, view: memoryview) -> int:
        """Read from the file, as `Decoder.read_arrived` does."""
        while self._has_more and not self._buffer:
            event = self._next_event(lambda size: take_arrived(self._source, size))
            if not isinstance(event, Data):
                raise S3Error("MalformedPOSTRequest")
            self._buffer, self._has_more = event.data, event.more_data
        count = min(len(view), len(self._buffer))
        view[:count], self._buffer = self._buffer[:count], self._buffer[count:]
        return count

    def _read_fields(self) -> None:
        size, name, chunks = 0, "", list[bytes]()
        while True:
            event = self._next_event(self._source.read)
            if isinstance(event, Epilogue):
                raise S3Error("InvalidArgument", "POST requires exactly one file upload per request",
                              ArgumentName="file", ArgumentValue="0")
            if isinstance(event, Field | File):  # some clients send a filename with every field
                name, chunks = str(event.name).lower(), []
                if name == "file":
                    break
            elif isinstance(event, Data):
                size += len(event.data)
                if size > MAX_FIELD_BYTES:
                    raise S3Error("MaxPostPreDataLengthExceededError")
                chunks.append(event.data)
                if not event.more_data:
                    inputs.add(self.fields, [(name, _decode_field(name, b"".join(chunks)))])
        if isinstance(event, File):
            self.filename = event.filename.replace("\\", "/").rpartition("/")[2]

    def _next_event(self, read: Callable[[int], bytes]) -> Event:
        try:
            while isinstance(event := self._decoder.next_event(), NeedData):
                self._decoder.receive_data(read(_CHUNK_BYTES) or None)
        except (ValueError, RequestEntityTooLarge) as error:
            raise S3Error("MalformedPOSTRequest", f"The body is not a form with a file: {error}") from None
        return event


def _decode_field(name: str, value: bytes) -> str:
    try:
        return value.decode()
    except UnicodeError:
        raise S3Error("InvalidArgument", f'The field {name} is not UTF-8: give the form accept-charset="utf-8"',
                      ArgumentName=name) from None
