"""The authenticated caller of an HTTP or S3 request, whatever credential it presented."""

import hashlib
from typing import NamedTuple
from urllib.parse import quote

from p2pfs.protocol.limits import Limit
from p2pfs.protocol.rights import KEY_ROLES, WRITE_ONCE_ROLES, Right

NO_RIGHTS = Right(0)
MAX_USER_BYTES = 128


class Principal(NamedTuple):
    """An access key, a session of one, a token, a share link, or nobody."""

    role: str = ""
    id: str = ""
    """Names a token or a session in logs."""
    user: str = ""
    """`PROVIDER/NAME` if a provider vouched for it. Without a slash, it is the name that the caller gave a session."""
    access_key: str = ""
    """For a session, its parent."""
    buckets: tuple[str, ...] = ()
    """Empty for all."""
    prefix: str = ""
    expires: float | None = None
    """When the access key expires, in Unix seconds."""
    policy: str = ""
    """A session's policy, which must allow each action too."""
    session_name: str = ""
    """Tells a session from the others of its key, in policies. Empty for the key itself, also in the console."""
    is_confined: bool = False
    """Whether the key came from a mirror's source, and the mirror still retains the promoted state."""
    key_id: str = ""
    """Changes when the access key is replaced, or gets another secret or other rights."""
    doubt: str = ""
    """Why the node cannot tell whether this token was revoked. It then shows only the cluster's status."""
    limit: Limit | None = None
    """The names of a token that has no role. Its requests reach the node on connections with that limit."""

    @property
    def is_anonymous(self) -> bool:
        """Whether there is no valid credential."""
        return not (self.id or self.access_key)

    @property
    def is_write_once(self) -> bool:
        """Whether it has a role that cannot delete or overwrite."""
        return self.role in WRITE_ONCE_ROLES

    @property
    def is_limited(self) -> bool:
        """Whether it is confined to buckets, as every access key is but one of an admin without any limit."""
        return bool(self.access_key) and (
            self.role != "admin" or any((self.buckets, self.prefix, self.expires, self.policy, self.is_confined))
        )

    @property
    def cluster_rights(self) -> Right:
        """Its rights outside buckets: to pins, CIDs and the cluster."""
        return NO_RIGHTS if self.is_limited else KEY_ROLES.get(self.role, NO_RIGHTS)

    def may(self, right: Right) -> bool:
        """Return whether its role has this right, or its limit has it for some names."""
        if self.limit:
            return right in KEY_ROLES["admin" if self.limit.write else "read"]
        return right in KEY_ROLES.get(self.role, NO_RIGHTS)

    def is_in_scope(self, bucket: str) -> bool:
        """Return whether its role applies to this bucket."""
        return not self.buckets or bucket in self.buckets


ANONYMOUS = Principal()
LINK_HOLDER = Principal(id="share")
"""The visitor of a share link has no role. It gets only what the node finds under the link."""


def subject_name(provider: str, subject: str) -> str:
    """Return the `Principal.session_name` of a provider's subject. No such name is a folder that contains another."""
    data = subject.encode(errors="surrogatepass")
    name = f"{provider}/{quote(data, safe='+=,@:|')}"
    if len(name) < MAX_USER_BYTES:
        return name
    digest = hashlib.sha256(data).hexdigest()[:32]
    return name[:MAX_USER_BYTES - len(digest)] + digest  # longer than any name that is not cut


def user_name(text: str) -> str:
    """Return a name in the form of `Principal.user`: printable and of bounded length."""
    printable = "".join(it if it.isprintable() else "?" for it in text[:MAX_USER_BYTES])
    return printable.encode()[:MAX_USER_BYTES].decode(errors="ignore")
