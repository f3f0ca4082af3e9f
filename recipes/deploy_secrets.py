"""Start a program with its own secrets in the environment, but without an access token.

Usage:

    export SECURE_STORE_URL=https://127.0.0.1:8000 SECURE_STORE_CERT=server.crt SECURE_STORE_TOKEN=…
    secure-store set shop/db-password < password.txt
    python deploy_secrets.py shop -- ./shop-server

In this example, ./shop-server finds the password in the DB_PASSWORD environment variable. The
administrator's token never leaves this script. The secrets are fetched with a temporary token that
can read only the keys under `shop/` and expires after one minute.
"""

import os
import subprocess
import sys

from secure_store.blocking import SecureClient, Trust

TOKEN_TTL_MS = 60_000


def main(app_name: str, _separator: str, *command: str) -> int:
    """Run `command` with the secrets stored under `app_name/` and return its exit code.

    The arguments are those of the command line, so `_separator` receives the `--`.
    """
    urls = os.environ["SECURE_STORE_URL"].split(",")
    trust = Trust(cert=[os.environ["SECURE_STORE_CERT"]])
    with SecureClient(urls, os.environ["SECURE_STORE_TOKEN"], trust=trust) as store:
        role = f"deploy-{app_name}"
        store.put_policy(role, [{"pattern": f"{app_name}/*", "verbs": ["read", "list"]}])
        issued = store.create_token([role], ttl_ms=TOKEN_TTL_MS, name=f"deployment of {app_name}")
        environment = {**os.environ, "SECURE_STORE_TOKEN": issued.token}
        argv = ["secure-store", "run", "--prefix", f"{app_name}/", "--", *command]
        return subprocess.run(argv, env=environment, check=False).returncode


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
