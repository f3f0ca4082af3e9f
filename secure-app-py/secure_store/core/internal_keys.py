"""The keys under which the store keeps its own data.

Internal keys are replicated, encrypted and backed up like any other, so they need no record type of
their own. No client can name one, because they contain a control character. They sort before every
valid key.
"""

INTERNAL_PREFIX = "\x01"
FIRST_VALID_KEY = " "

# See node/logins/approle_entries.py.
APPROLES_PREFIX = INTERNAL_PREFIX + "approles/"
ROLE_IDS_PREFIX = INTERNAL_PREFIX + "role_ids/"
SECRET_IDS_PREFIX = INTERNAL_PREFIX + "secret_ids/"

# See node/logins/jwt_entries.py.
JWT_MOUNTS_PREFIX = INTERNAL_PREFIX + "jwt_mounts/"
JWT_ROLES_PREFIX = INTERNAL_PREFIX + "jwt_roles/"

# Releases 0.4.0 to 0.8.0 also wrote the key "removed_tokens", which nothing reads any more.

# See vault/mounts.py.
MOUNTS_KEY = INTERNAL_PREFIX + "mounts"

# See core/keyspace/large_values.py.
UPLOADS_PREFIX = INTERNAL_PREFIX + "uploads/"
CHUNKS_PREFIX = INTERNAL_PREFIX + "chunks/"
