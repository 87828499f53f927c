"""The Security Token Service on the S3 port: AssumeRole, AssumeRoleWithWebIdentity and GetCallerIdentity.

A role is an access key. Source: AWS's "Security Token Service API Reference", version 2011-06-15.
"""

import hashlib
import logging
import re
import time
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any, NamedTuple
from urllib.parse import parse_qsl

from p2pfs import errors
from p2pfs.access.key_format import ACCESS_KEY
from p2pfs.access.principal import Principal
from p2pfs.access.temporary_credentials import Session
from p2pfs.access.verbs import KEYSECRET, SecretRequest
from p2pfs.gateway.common.credentials import SessionExpired, Signer, UnknownKey
from p2pfs.gateway.http.body import gather
from p2pfs.gateway.oidc.federation import Federation
from p2pfs.gateway.oidc.provider import ProviderError
from p2pfs.gateway.s3 import signing
from p2pfs.gateway.s3.request import SESSION_TOKEN, S3Request
from p2pfs.gateway.s3.response import S3Response
from p2pfs.s3_formats.access import policies
from p2pfs.s3_formats.access.policy_conditions import ACCOUNT, ACCOUNT_ARN, caller_arn, user_id
from p2pfs.s3_formats.error_codes import S3Error
from p2pfs.s3_formats.xml_documents import document

log = logging.getLogger(__name__)

VERSION = "2011-06-15"
NAMESPACE = f"https://sts.amazonaws.com/doc/{VERSION}/"
MAX_BODY_BYTES = 64 * 1024
MIN_DURATION_S, DEFAULT_DURATION_S, MAX_DURATION_S = 900, 3600, 7 * 24 * 3600
CORS = {"Access-Control-Allow-Origin": "*"}
"""Any page may call STS, since no cookie or other ambient credential counts here."""
_SESSION_PARAMETERS = ("RoleArn", "RoleSessionName", "DurationSeconds", "Policy")
_IGNORED = ("ExternalId", "Tags", "TransitiveTagKeys")
"""No policy here can refer to these."""
_ERROR_CODES = {
    "InvalidAccessKeyId": "InvalidClientTokenId", "InvalidToken": "InvalidClientTokenId",
    "MalformedPolicy": "MalformedPolicyDocument",
}
"""STS has its own names for some errors of S3."""
_SESSION_NAME = re.compile(r"[\w+=,.@-]{1,64}", re.ASCII)
_ROLE_ARN = re.compile("arn:[^:]*:iam::[^:]*:(?:role|user)/(?:.*/)?([^/]+)")

Fields = list[tuple[str, Any]]


class _Call(NamedTuple):
    request: S3Request
    federation: Federation
    parameters: dict[str, str]
    body: bytes


def is_for_sts(request: S3Request) -> bool:
    """Return whether a request is a call of STS, or a browser's preflight for one. No S3 operation looks like that."""
    if request.path != "/" or request.bucket:
        return False
    if request.method == "OPTIONS":
        return request.headers.get("access-control-request-method") == "POST"
    is_form = request.headers.get("content-type", "").lower().startswith("application/x-www-form-urlencoded")
    has_action = "&Action=" in f"&{request.raw_query}"
    return (request.method == "POST" and (is_form or has_action)) or (request.method == "GET" and has_action)


def respond(request: S3Request, federation: Federation) -> S3Response:
    """Handle a call. Raises S3Error, for `error_response`."""
    request.sts_action = "STS"
    if request.method == "OPTIONS":
        headers = {"Access-Control-Allow-Methods": "POST", "Access-Control-Allow-Headers": "*, authorization"}
        return S3Response(headers=CORS | headers)
    body = gather(request.body.read, MAX_BODY_BYTES + 1)
    parameters = parse_parameters(request.raw_query, body)
    action = parameters.pop("Action", "")
    if action not in ACTIONS or parameters.pop("Version", VERSION) != VERSION:
        raise S3Error("InvalidAction", f"STS has the version {VERSION}, and the actions {', '.join(ACTIONS)}")
    request.sts_action = action
    handler, known = ACTIONS[action]
    for name, value in parameters.items():
        is_harmless = name.partition(".")[0] in _IGNORED or name.startswith("X-Amz-") or not value
        if name not in known and not is_harmless:
            raise S3Error("ValidationError", f"{action} with {name[:80]} is not supported")
    result = handler(_Call(request, federation, parameters, body))
    return _xml(f"{action}Response", [(f"{action}Result", result), ("ResponseMetadata", [("RequestId", request.id)])])


def error_response(request: S3Request, error: S3Error) -> S3Response:
    """Render an error as STS does."""
    error = S3Error(_ERROR_CODES.get(error.code, error.code), error.message)
    fields = [("Type", "Sender" if error.status < 500 else "Receiver"), ("Code", error.code)]
    content: Fields = [("Error", [*fields, ("Message", error.message)]), ("RequestId", request.id)]
    response = _xml("ErrorResponse", content, error.status)
    response.error_code = error.code
    return response


def parse_parameters(query: str, body: bytes) -> dict[str, str]:
    """Return the parameters of the query and the form. Raises S3Error."""
    if len(body) > MAX_BODY_BYTES:
        raise S3Error("ValidationError", f"The request is longer than {MAX_BODY_BYTES} bytes")
    try:
        pairs = parse_qsl(f"{query}&{body.decode()}", keep_blank_values=True, errors="strict", max_num_fields=256)
    except ValueError:
        raise S3Error("ValidationError", "The request must be a form in UTF-8, with at most 256 fields") from None
    if len(set(pairs)) != len(dict(pairs)):
        raise S3Error("ValidationError", "A parameter is given twice, with different values")
    return dict(pairs)


def _assume_role(call: _Call) -> Fields:
    caller, secret = _authenticate(call)
    if caller.id:
        raise S3Error("AccessDenied", "Temporary credentials cannot make other credentials")
    # SDKs demand an ARN, so programs for MinIO send any text. One that means another key must not get this one.
    if _names_another_key(call.request, call.parameters.get("RoleArn", ""), caller.access_key):
        raise S3Error("AccessDenied", f"This access key can only assume {ACCOUNT_ARN}role/{caller.access_key}")
    name = call.parameters.get("RoleSessionName", "")
    if name and not _SESSION_NAME.fullmatch(name):
        raise S3Error("ValidationError", "RoleSessionName can have up to 64 letters, digits and _+=,.@-")
    if name in call.federation.providers:  # its ${aws:userid} would be the folder of all the provider's users
        raise S3Error("ValidationError", "RoleSessionName cannot be the name of an identity provider")
    return _describe(_issue(call, caller.access_key, name, MAX_DURATION_S, secret))


def _names_another_key(request: S3Request, arn: str, own_key: str) -> bool:
    if arn.startswith(ACCOUNT_ARN):
        return _role_name(arn) != own_key
    path = arn.strip().rpartition(":")[2].split("/")
    name = path[1] if path[0] == "assumed-role" and path[1:] else path[-1]
    if name == own_key or not ACCESS_KEY.fullmatch(name):
        return False
    try:
        request.node.transport.call(KEYSECRET, SecretRequest(name))
    except errors.NotFound:
        return False
    return True


def _assume_role_with_web_identity(call: _Call) -> Fields:
    rules, description = call.federation.rules, "in [oidc] s3_rules"
    if arn := call.parameters.get("RoleArn"):
        key = _role_name(arn)
        rules, description = [it for it in rules if it.key == key], f"for the key {key[:128]} {description}"
    try:
        identity = call.federation.identify(call.parameters.get("WebIdentityToken", "").strip())
        call.request.principal = Principal(user=identity.user)  # for the access log
        rule = identity.first_rule(rules, description)
    except SessionExpired as error:
        raise S3Error.of("ExpiredTokenException", error) from None
    except errors.IdentityRefused as error:
        raise S3Error.of("InvalidIdentityToken", error) from None
    except errors.Forbidden as error:
        raise S3Error.of("AccessDenied", error) from None
    except ProviderError as error:
        raise S3Error.of("IDPCommunicationError", error) from None
    session = _issue(call, rule.key, identity.user, rule.lifetime_s, subject=identity.session_name)
    log.info("made a session", extra={"id": session.access_key, "user": identity.user, "subject": identity.subject})
    return [
        *_describe(session), ("SubjectFromWebIdentityToken", identity.subject),
        ("Provider", identity.provider.issuer), ("Audience", rule.audience),
    ]


def _get_caller_identity(call: _Call) -> Fields:
    caller = _authenticate(call).principal
    return [("Arn", caller_arn(caller)), ("UserId", user_id(caller)), ("Account", ACCOUNT)]


def _authenticate(call: _Call) -> Signer:
    request = call.request
    claim = signing.parse_signature(
        request.method, request.path, request.raw_query, request.headers, datetime.now(UTC),
        service="sts", body_sha256=hashlib.sha256(call.body).hexdigest(),
    )
    if claim is None or claim.version != 4:  # version 2 signs neither the service nor the parameters
        raise S3Error("AccessDenied", "Sign the request with an access key and Signature Version 4")
    token = request.headers.get(SESSION_TOKEN) or call.parameters.get("X-Amz-Security-Token", "")
    return request.authenticate(claim, token)


def _issue(
    call: _Call, parent: str, user: str, max_duration_s: int, proven_secret: str | None = None, subject: str = ""
) -> Session:
    """Make a session. It may be shorter than requested: clients go by its Expiration."""
    text, policy = call.parameters.get("DurationSeconds", str(DEFAULT_DURATION_S)), call.parameters.get("Policy")
    if not re.fullmatch("[0-9]{1,10}", text) or int(text) < MIN_DURATION_S:
        raise S3Error("ValidationError", f"DurationSeconds must be a number from {MIN_DURATION_S}")
    if policy is not None:
        policies.validate_for_session(policy)
    credentials, seconds = call.request.credentials, min(int(text), max_duration_s)
    try:
        session = credentials.new_session(
            parent, "s3", seconds, user, policy or "", proven_secret=proven_secret, subject=subject
        )
    except UnknownKey as error:
        raise S3Error("AccessDenied", f"The role is the access key {parent}, but {error}") from None
    call.request.principal = Principal(id=session.access_key, user=user, access_key=parent)  # for the access log
    return session


def _describe(session: Session) -> Fields:
    holder = session.principal(Principal(access_key=session.claims.parent))
    return [("AssumedRoleUser", [("Arn", caller_arn(holder)), ("AssumedRoleId", user_id(holder))]), ("Credentials", [
        ("AccessKeyId", session.access_key), ("SecretAccessKey", session.secret), ("SessionToken", session.token),
        ("Expiration", time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(session.claims.expires))),
    ])]


def _role_name(arn: str) -> str:
    if (match := _ROLE_ARN.fullmatch(arn)) is None:
        raise S3Error("ValidationError", f"RoleArn must be {ACCOUNT_ARN}role/ACCESS_KEY")
    return match[1]


def _xml(name: str, content: Fields, status: int = 200) -> S3Response:
    return S3Response(document(name, content, NAMESPACE), status, CORS | {"Cache-Control": "no-store"}, "text/xml")


ACTIONS: dict[str, tuple[Callable[[_Call], Fields], tuple[str, ...]]] = {
    "AssumeRole": (_assume_role, _SESSION_PARAMETERS),
    "AssumeRoleWithWebIdentity": (_assume_role_with_web_identity, (*_SESSION_PARAMETERS, "WebIdentityToken")),
    "GetCallerIdentity": (_get_caller_identity, ()),
}
"""Each action's handler and parameters."""
