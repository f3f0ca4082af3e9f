"""A Celery application whose task reads through the cache of `django_site.py`."""

import time
from pathlib import Path

from celery import Celery
from django.core.cache import cache
from django_site import KEYS

app = Celery("near_tasks", broker="filesystem://")
app.conf.worker_enable_remote_control = False
app.conf.broker_transport_options = {"data_folder_in": "broker", "data_folder_out": "broker"}


@app.task(name="wait_for_clear")
def wait_for_clear():
    cache.set_many(dict.fromkeys(KEYS, "value"))
    while cache.get_many(KEYS):
        time.sleep(0.01)
    Path("finished").touch()


wait_for_clear.delay()
