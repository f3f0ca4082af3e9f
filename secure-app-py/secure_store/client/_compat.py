"""Names that `secure_store.client` offered before it became a package."""

import ssl

from secure_store.client.response import NodeResponse
from secure_store.vendor.nodekit.client.errors import NodeError
from secure_store.vendor.nodekit.formats import json_codec

Answer = NodeResponse
Broken = NodeError
NodeContext = ssl.SSLContext  # The result of `Trust.context`.
to_json = json_codec.to_json
