"""Tests how bucket and key are extracted from a request."""

from urllib.parse import quote

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfs import errors
from p2pfs.config import load
from p2pfs.gateway.s3.request import S3Address, parse_address
from p2pfs.s3_formats.checks import check_bucket_name
from p2pfs.s3_formats.error_codes import S3Error


@pytest.mark.parametrize(("path", "host", "wanted"), [
    ("/", "", S3Address()),
    ("/bucket", "", S3Address("bucket")),
    ("/bucket/", "", S3Address("bucket")),
    ("/bucket//a/", "", S3Address("bucket", "/a/")),
    ("/bucket/a%2Fb%2525+c", "", S3Address("bucket", "a/b%25+c")),
    ("/bucket/../x", "", S3Address("bucket", "../x")),
    ("/bucket/\xc3\xbc", "", S3Address("bucket", "ü")),
    ("/key", "127.0.0.1:4881", S3Address("key")),
    ("/a/b", "Bucket.s3.example.com:443", S3Address("bucket", "a/b", True)),
    ("/", "a.b.s3.example.com", S3Address("a.b", "", True)),
    ("/bucket/a", "s3.example.com", S3Address("bucket", "a")),
    ("/bucket/a", "xs3.example.com", S3Address("bucket", "a")),
])
def test_addresses(path: str, host: str, wanted: S3Address) -> None:
    assert parse_address(path, host, ["s3.example.com"]) == wanted


@pytest.mark.parametrize("domains", [
    ".s3.example.org", "s3.example.org.", "S3.example.org", "example.org s3.example.org", "s3.example.org, .org",
])
def test_a_put_lands_in_the_bucket_of_its_host_however_the_domains_are_written(domains: str) -> None:
    parsed = load(None, [f"s3.domains={domains}"], {}).s3.domains.split()
    assert parse_address("/other/key", "mine.s3.example.org", parsed) == S3Address("mine", "other/key", True)
    assert parse_address("/other/key", "s3.example.org", parsed) == S3Address("other", "key")


@pytest.mark.parametrize("option", ["s3.domains", "s3.website_domains", "gateway.names"])
@pytest.mark.parametrize("name", [".", "..example.org", "s3..example.org"])
def test_a_name_that_no_host_has_is_refused(option: str, name: str) -> None:
    with pytest.raises(errors.ConfigError, match=option):
        load(None, [f"{option}={name}"], {})


@given(st.text("a/%+?#\0\n\x7f\xa0ü\uffff\U0001f600", min_size=1, max_size=256))
def test_a_key_is_any_text(key: str) -> None:
    assert parse_address("/b/" + quote(key)).key == key


def test_invalid_keys() -> None:
    assert parse_address("/b/" + "%C3%BC" * 512).key == "ü" * 512
    with pytest.raises(S3Error, match="KeyTooLongError"):
        parse_address("/b/" + "%C3%BC" * 512 + "a")
    for path in ("/b/%ff", "/%ff", "/b/%ED%A0%80"):
        with pytest.raises(S3Error, match="InvalidURI"):
            parse_address(path)


@pytest.mark.parametrize("name", ["abc", "a" * 63, "my-bucket.2", "1.2.3", "192.168.5.4.a"])
def test_valid_bucket_names(name: str) -> None:
    check_bucket_name(name)


@pytest.mark.parametrize("name", ["", "ab", "a" * 64, "Abc", "a_b", "-abc", "abc-", "a..b", "a.-b", "a-.b", ".abc",
                                  "abc.", "192.168.5.4", "abc\n", "äbc"])
def test_invalid_bucket_names(name: str) -> None:
    with pytest.raises(S3Error, match="InvalidBucketName"):
        check_bucket_name(name)
