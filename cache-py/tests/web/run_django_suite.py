"""Run Django's own `BaseCacheTests` against both backends, with real nodes.

The tests are not part of Django's wheel. Pass the `tests` directory of an unpacked source
distribution of the installed Django version.

Unpack that distribution outside this repository. The tests run against `ClientCache` with and
without `capacity`. The backends ignore `MAX_ENTRIES` and `CULL_FREQUENCY`, so `test_cull`,
`test_zero_cull` and `test_cull_delete_when_store_empty` are skipped, as they are for Django's Redis
backend.
"""

import argparse
import sys
import tempfile
import unittest
from importlib import import_module
from pathlib import Path

SERVICE_DIR = Path(__file__).resolve().parents[2]
sys.path[:0] = [str(SERVICE_DIR), str(SERVICE_DIR / "bench")]


def run_suite(backend: str, location: list[str], options: dict[str, object]) -> bool:
    """Run the tests with one backend, and return whether they passed."""
    from django.core.cache import cache
    from django.test import TestCase, override_settings

    django_tests = import_module("cache.tests")
    caches = django_tests.caches_setting_for_tests(
        # Django skips its two culling tests for Redis and memcached in the same way.
        exclude={"cull", "zero_cull"},
        base={"BACKEND": backend, "LOCATION": location, "OPTIONS": options},
    )
    case = type(backend, (django_tests.BaseCacheTests, TestCase), {})
    with override_settings(CACHES=caches):
        result = unittest.TextTestRunner().run(
            unittest.defaultTestLoader.loadTestsFromTestCase(case)
        )
        cache._web_cache.cache.close()
    for test, reason in result.skipped:
        print(f"skipped {test.id()}: {reason}")
    return result.wasSuccessful()


def main() -> int:
    import django
    from django.conf import settings
    from django.test.utils import setup_databases, setup_test_environment

    nodes = import_module("nodes")  # The benchmark's module, which starts `main.py` processes.
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("django_tests", type=Path, help="The tests directory of Django's source.")
    sys.path.insert(0, str(parser.parse_args().django_tests.resolve()))
    settings.configure(
        SECRET_KEY="django-tests",
        INSTALLED_APPS=["cache"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3"}},
        USE_TZ=False,
    )
    django.setup()
    setup_test_environment()
    setup_databases(verbosity=0, interactive=False)
    with tempfile.TemporaryDirectory() as root:
        with nodes.CacheCluster(Path(root)) as cluster:
            client_passed = all(
                run_suite(
                    "mesi_cache.django.ClientCache", cluster.addresses, {"capacity": capacity}
                )
                for capacity in (0, 10_000)
            )
        addrs = [f"127.0.0.1:{port}" for port in nodes.free_ports(3)]
        embedded_passed = run_suite("mesi_cache.django.EmbeddedCache", addrs, {"data_dir": root})
    return 0 if client_passed and embedded_passed else 1


if __name__ == "__main__":
    sys.exit(main())
