"""The check of S3 histories rejects the faults that it is meant to find."""

from typing import Any

import pytest

from devtools.harness.key_clients import is_linear
from devtools.harness.key_model import OK, Request

PART = "00" * 16


def done(kind: str, called: float, result: Any = OK, **fields: Any) -> Request:
    return Request(kind, called, returned=called + 1.5, result=result, **fields)


PUT = done("put", 0, value="e", new_id="1")
UPLOAD = [done("create", 0, target="u"), done("part", 2, target="u", value=PART)]
COMPLETE = done("complete", 4, target="u", value=PART, new_id="1")


@pytest.mark.parametrize(("history", "right", "wrong"), [
    ([PUT], done("put", 1, value="f", new_id="2"), done("put", 1, "ConditionalRequestConflict", value="f")),
    ([PUT], done("delete", 1, new_id="2"), done("delete", 1, new_id="1")),
    ([PUT, done("put", 2, value="f", new_id="2")], done("retain", 3, target="1", value="2090"),
     done("retain", 3, "NoSuchKey", target="1", value="2090")),
    ([PUT, done("hold", 2, value=True)], done("delete", 4, "AccessDenied", target="1"), done("delete", 4, target="1")),
    ([PUT, done("tag", 2, value="t")], done("get_tag", 4, [("1", "t")]), done("get_tag", 4, [("1", "")])),
    ([*UPLOAD, COMPLETE], done("abort", 5, "NoSuchUpload", target="u"), done("abort", 5, target="u")),
    ([*UPLOAD, COMPLETE], COMPLETE, done("complete", 5, target="u", value=PART, new_id="2")),
    ([PUT, Request("delete", 2)], done("list", 4, [("lost", "", True), ("1", "e", False)]), done("list", 4, [])),
])
def test_only_the_right_response_fits(history: list[Request], right: Request, wrong: Request) -> None:
    assert is_linear([*history, right]) and not is_linear([*history, wrong])
