"""The settings of Django and Celery. Their secrets come from the secure store."""

import os
from pathlib import Path

from . import clients

SECRET_KEY, *SECRET_KEY_FALLBACKS = clients.read_setting("shop/signing-keys")
_sqs = clients.read_setting("shop/sqs")

ALLOWED_HOSTS = ["127.0.0.1"]
ROOT_URLCONF = f"{__package__}.views"
TIME_ZONE = "UTC"
MIDDLEWARE = ["django.contrib.sessions.middleware.SessionMiddleware"]
SESSION_ENGINE = "django.contrib.sessions.backends.cache"
CACHES = {
    "default": {
        "BACKEND": "mesi_cache.django.ClientCache",
        "LOCATION": os.environ["MESI_CACHE_URL"],
        "OPTIONS": {"capacity": 1000, "token": Path("cache.token").read_text},
    }
}
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "formatters": {"timed": {"format": "%(asctime)s %(name)s %(message)s"}},
    "handlers": {"stderr": {"class": "logging.StreamHandler", "formatter": "timed"}},
    "root": {"handlers": ["stderr"], "level": "WARNING"},
}

# A broker URL cannot contain the proxy's path prefix, so the address is in AWS_ENDPOINT_URL_SQS.
CELERY_BROKER_URL = f"sqs://{_sqs['access_key']}:{_sqs['secret_key']}@"
CELERY_BROKER_TRANSPORT_OPTIONS = {
    "visibility_timeout": 10,
    "wait_time_seconds": 2,
    "polling_interval": 0.1,
    # By default, boto3 waits a minute for a node that has gone silent.
    "client-config": {"read_timeout": 3},
}
CELERY_TASK_ACKS_LATE = True
CELERY_TASK_IGNORE_RESULT = True
CELERY_WORKER_ENABLE_REMOTE_CONTROL = False
