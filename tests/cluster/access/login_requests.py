"""The headers and cookies of a login."""

from devtools.harness.s3 import S3Response

FORM = {"Content-Type": "application/x-www-form-urlencoded"}
BROWSER = {"Host": "localhost:8080", "Accept": "text/html"}


def jar(response: S3Response) -> dict[str, str]:
    return BROWSER | {"Cookie": response.headers["Set-Cookie"].partition(";")[0]}
