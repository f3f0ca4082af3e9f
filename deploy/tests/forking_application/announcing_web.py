"""The WSGI application, with uWSGI workers that each create a file once they can run a thread."""

import threading
import time
from pathlib import Path

import uwsgi
from web import application

__all__ = ["application"]


def announce():
    thread = threading.Thread(target=Path(f"worker-{uwsgi.worker_id()}").touch)
    thread.start()
    thread.join()


uwsgi.post_fork_hook = announce
time.sleep(0.07)  # A timer of the queue's client would now expire while uWSGI is forking.
