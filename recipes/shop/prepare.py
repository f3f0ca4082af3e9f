"""Create the shop's database and secrets, unless they exist. This needs a token that may write."""

import secrets
import sys
from contextlib import suppress

import database

from secure_store.blocking import Conflict, SecureClient, SecureError

if __name__ == "__main__":
    database.create()
    try:
        with SecureClient() as store:
            for key in ("shop/receipt-key", "shop/carrier-key"):
                with suppress(Conflict):
                    store.set(key, secrets.token_hex(), expected_version=0)
    except SecureError as error:
        sys.exit(f"cannot store the shop's secrets: {error}")
