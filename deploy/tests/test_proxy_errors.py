"""The clients report the error pages of a real proxy like the errors of a node."""

import os
import shutil
import socket
import subprocess
import time
from contextlib import closing

import pytest

import lock_manager.blocking as locks
import mesi_cache.blocking as caches
import message_queue.blocking as queues
import secure_store.blocking as stores
from mesi_cache.blocking.web_cache import WebCache
from secure_store import Refused, Trust, Unauthenticated
from testkit.cluster.ports import free_port
from testkit.fixtures.services import TOKEN

NGINX = shutil.which("nginx", path=f"{os.environ['PATH']}{os.pathsep}/usr/sbin")
pytestmark = [
    pytest.mark.full,
    pytest.mark.cluster,
    pytest.mark.skipif(NGINX is None, reason="requires nginx"),
]

LARGE_VALUE = "x" * 1_200_000  # nginx accepts 1 MiB by default.
CONFIGURATION = """daemon off; master_process off; pid nginx.pid; events {}
http {
    access_log off;
    client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp;
    scgi_temp_path tmp; uwsgi_temp_path tmp;
    server {
        listen 127.0.0.1:%(plain)d;
        listen 127.0.0.1:%(tls)d ssl;
        ssl_protocols TLSv1.3;
        ssl_certificate %(store)s/server.crt;
        ssl_certificate_key %(store)s/server.key;
        location /cache/ { proxy_pass %(cache)s/; }
        location /store/ { proxy_pass %(secure)s/; }
        location /private/ {
            auth_basic staff;
            auth_basic_user_file /dev/null;
            proxy_pass %(cache)s/;
        }
    }
}"""


@pytest.fixture(scope="module")
def ports(clusters, root):
    ports = {"plain": free_port(), "tls": free_port()}
    urls = {name: cluster.url for name, cluster in clusters.items()}
    (root / "nginx.conf").write_text(CONFIGURATION % (ports | urls | {"store": root / "secure"}))
    with subprocess.Popen([NGINX, "-p", root, "-e", "stderr", "-c", root / "nginx.conf"]) as nginx:
        try:
            for port in ports.values():
                while not is_listening(port):
                    assert nginx.poll() is None
                    time.sleep(0.05)
            yield ports
        finally:
            nginx.terminate()


def is_listening(port):
    with socket.socket() as sock:
        return sock.connect_ex(("127.0.0.1", port)) == 0


def store_client(ports, root, path):
    trust = Trust(cert=root / "secure" / "server.crt")
    return stores.SecureClient(f"127.0.0.1:{ports['tls']}/{path}", TOKEN, tls=trust)


def test_cache_backend_drops_the_old_value_if_the_new_one_is_too_large(ports):
    url = f"127.0.0.1:{ports['plain']}/cache"
    backend = WebCache(url, {"timeout": 60}, "site:", lambda: ("secret", ()), is_embedded=False)
    with closing(backend.cache):
        assert backend.set("page", "old", None)
        assert not backend.set("page", LARGE_VALUE, None)
        assert backend.get("page") is None
        with pytest.raises(caches.ValueTooLarge, match="nginx"):
            backend.cache.set_many({"page": LARGE_VALUE})


def test_store_reports_a_large_value_as_rejected(ports, root):
    with store_client(ports, root, "store") as store, pytest.raises(Refused) as error:
        store.set("page", LARGE_VALUE)
    assert (error.value.status, error.value.definite) == (413, True)


def test_missing_password_is_an_authentication_error(ports, root):
    url = f"127.0.0.1:{ports['plain']}/private"
    with locks.LockClient(url) as client, pytest.raises(locks.Refused, match="401"):
        client.holders("a")
    with queues.QueueClient(url) as client:
        for call in (client.produce, client.subscribe):
            with pytest.raises(queues.Refused, match="401"):
                call("a", "b")
    with caches.CacheClient(url) as client, pytest.raises(caches.CacheError) as error:
        client.get("a")
    assert not isinstance(error.value, caches.WrongService)
    with store_client(ports, root, "private") as store, pytest.raises(Unauthenticated):
        store.get("a")
