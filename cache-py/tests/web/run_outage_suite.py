"""Run django-ratelimit's own tests, and one of `cached_db` sessions during an outage.

Usage: python run_outage_suite.py RUNNING_NODE UNUSED_ADDRESS
"""

import sys
import time
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import django
from django.conf import settings
from django.contrib.sessions.backends.cached_db import SessionStore
from django.test import TestCase
from django.test.runner import DiscoverRunner


class SessionTests(TestCase):
    def test_login_and_logout_use_the_database(self):
        session = SessionStore()
        session["user"] = "ana"
        session.cycle_key()
        session.save()
        key = session.session_key
        assert SessionStore(key)["user"] == "ana"
        session.flush()
        assert "user" not in SessionStore(key)


if __name__ == "__main__":
    sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
    backend = {"BACKEND": "mesi_cache.django.ClientCache", "OPTIONS": {"IGNORE_EXCEPTIONS": True}}
    running, stopped = ({**backend, "LOCATION": address} for address in sys.argv[1:])
    settings.configure(
        SECRET_KEY="secret",
        INSTALLED_APPS=["django.contrib.sessions", "django_ratelimit"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
        SILENCED_SYSTEM_CHECKS=["django_ratelimit.W001"],
        SESSION_CACHE_ALIAS="connection-errors",
        CACHES={
            "default": running,
            "connection-errors": stopped,
            "connection-errors-redis": stopped,
            "instant-expiration": {"BACKEND": "django.core.cache.backends.dummy.DummyCache"},
        },
    )
    django.setup()
    now_s = time.time()  # A test would fail if a rate limit's window ended between its requests.
    with mock.patch("django_ratelimit.core.time", SimpleNamespace(time=lambda: now_s)):
        sys.exit(DiscoverRunner().run_tests(["django_ratelimit.tests", "__main__"]))
