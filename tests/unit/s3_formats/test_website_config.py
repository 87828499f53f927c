import pytest

from p2pfs.s3_formats.error_codes import S3Error
from p2pfs.s3_formats.website_config import read_website

INDEX = "<IndexDocument><Suffix>index.html</Suffix></IndexDocument>"
ALL = "<RedirectAllRequestsTo>{}</RedirectAllRequestsTo>"
HOST = "<HostName>example.org</HostName>"


def rules(redirect, condition="", count=1):
    rule = f"<RoutingRule>{condition}<Redirect>{redirect}</Redirect></RoutingRule>"
    return f"{INDEX}<RoutingRules>{rule * count}</RoutingRules>"


@pytest.mark.parametrize(("content", "code"), [
    ("", "InvalidArgument"),
    ("<IndexDocument><Suffix/></IndexDocument>", "InvalidArgument"),
    (INDEX.replace("index.", "a/index."), "InvalidArgument"),
    (INDEX.replace("index.", "i" * 1024), "KeyTooLongError"),
    (INDEX * 2, "MalformedXML"),
    (INDEX + "<ErrorDocument/>", "InvalidArgument"),
    (INDEX + "<Other/>", "NotImplemented"),
    (INDEX + ALL.format(HOST), "InvalidArgument"),
    (ALL.format("<Protocol>http</Protocol>"), "MalformedXML"),
    (ALL.format(HOST + "<Protocol>ftp</Protocol>"), "InvalidRequest"),
    *((ALL.format(f"<HostName>{host}</HostName>"), "InvalidRequest")
      for host in ("", "https://example.org", "a@example.org", "a&#13;&#10;b: c", "żółw.example")),
    (rules(HOST, count=0), "MalformedXML"),
    (rules(HOST, count=51), "InvalidRequest"),
    (INDEX + "<RoutingRules><RoutingRule/></RoutingRules>", "MalformedXML"),
    (rules(""), "InvalidRequest"),
    (rules(HOST, "<Condition/>"), "InvalidRequest"),
    (rules(HOST, "<Condition><HttpErrorCodeReturnedEquals>200</HttpErrorCodeReturnedEquals></Condition>"),
     "InvalidRequest"),
    (rules("<HttpRedirectCode>300</HttpRedirectCode>"), "InvalidRequest"),
    (rules("<ReplaceKeyWith>a</ReplaceKeyWith><ReplaceKeyPrefixWith/>"), "InvalidRequest"),
], ids=lambda value: value[-40:])
def test_an_invalid_configuration_is_refused(content, code):
    with pytest.raises(S3Error) as refusal:
        read_website(f"<WebsiteConfiguration>{content}</WebsiteConfiguration>".encode())
    assert refusal.value.code == code
