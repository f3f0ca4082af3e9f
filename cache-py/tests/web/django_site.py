"""A Django site for the tests with real servers. Environment variables select the cache."""

import os

import django
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.cache import cache
from django.core.wsgi import get_wsgi_application
from django.db import connections
from django.http import HttpRequest, JsonResponse
from django.urls import path

settings.configure(
    SECRET_KEY="secret",
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["127.0.0.1"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    CACHES={
        "default": {
            "BACKEND": f"mesi_cache.django.{os.environ['BACKEND']}",
            "LOCATION": os.environ["LOCATION"],
            "OPTIONS": {"capacity": int(os.environ["CAPACITY"])}
            if "CAPACITY" in os.environ
            else {},
        }
    },
    LOGGING={
        "version": 1,
        "disable_existing_loggers": False,
        "handlers": {"stderr": {"class": "logging.StreamHandler"}},
        "root": {"handlers": ["stderr"], "level": "WARNING"},
    },
)
django.setup()
cache.add("visits", 0)  # With --preload, the server's master process makes this call.
KEYS = [f"key{number}" for number in range(12)]  # Enough keys to involve every node.


def read(request: HttpRequest) -> JsonResponse:
    values = {cache.get(key) for key in KEYS}
    # Django rejects SQL in a thread that runs an event loop. Its shared connection does not work
    # with "-k gevent --preload", regardless of the cache.
    with connections.create_connection("default").cursor() as cursor:
        cursor.execute("SELECT 1")
    return JsonResponse({"pid": os.getpid(), "values": list(values)})


def write(request: HttpRequest) -> JsonResponse:
    cache.set_many(dict.fromkeys(KEYS, request.GET["value"]))
    return JsonResponse({})


def visit(request: HttpRequest) -> JsonResponse:
    return JsonResponse({"visits": cache.incr("visits")})


def clear(request: HttpRequest) -> JsonResponse:
    cache.clear()
    return JsonResponse({})


urlpatterns = [path(view.__name__, view) for view in (read, write, visit, clear)]
application = get_wsgi_application()
asgi_application = get_asgi_application()
