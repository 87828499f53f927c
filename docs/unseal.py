#!/usr/bin/env python3
"""Open a file that p2pfs encrypted, with Tink and without p2pfs (`pip install tink`).

    python3 unseal.py KEY < SEALED > FILE                    KEY: what follows `#k=` in its link
    python3 unseal.py KEY 'p2pfs 1 index' < SEALED > FILE    the index of an encrypted directory

Any node gives SEALED by the CID of the link, and so does recover.py. If SEALED was altered or cut, this ends with an
error, and FILE has only what came before. docs/internals/CIPHERS.md explains the formats.
"""

import base64
import sys

import tink
from tink import secret_key_access, streaming_aead
from tink.proto import aes_gcm_hkdf_streaming_pb2, tink_pb2

KEY, CONTEXT = base64.urlsafe_b64decode(sys.argv[1] + "="), "".join(sys.argv[2:]).encode()

streaming_aead.register()
template = streaming_aead.streaming_aead_key_templates.AES256_GCM_HKDF_1MB
form = aes_gcm_hkdf_streaming_pb2.AesGcmHkdfStreamingKeyFormat.FromString(template.value)
value = aes_gcm_hkdf_streaming_pb2.AesGcmHkdfStreamingKey(version=0, params=form.params, key_value=KEY)
data = tink_pb2.KeyData(
    type_url=template.type_url, value=value.SerializeToString(), key_material_type=tink_pb2.KeyData.SYMMETRIC
)
keys = tink_pb2.Keyset(primary_key_id=1, key=[tink_pb2.Keyset.Key(
    key_data=data, status=tink_pb2.ENABLED, key_id=1, output_prefix_type=tink_pb2.RAW
)])
handle = tink.proto_keyset_format.parse(keys.SerializeToString(), secret_key_access.TOKEN)
aead = handle.primitive(streaming_aead.StreamingAead)
with aead.new_decrypting_stream(sys.stdin.buffer, CONTEXT) as plain:
    while piece := plain.read(1 << 20):
        sys.stdout.buffer.write(piece)
