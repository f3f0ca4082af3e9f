"""The shop as a Celery application. As a program, this module submits one task for each user."""

import json
import sys
from pathlib import Path

from celery import Celery

if __name__ != "__main__":
    from shop import visit

app = Celery("tasks", broker="filesystem://")
app.conf.worker_enable_remote_control = False
app.conf.broker_transport_options = {"data_folder_in": "broker", "data_folder_out": "broker"}


@app.task(name="visit_repeatedly")
def visit_repeatedly(user, count):
    draft = Path("results", f"{user}.draft")
    draft.write_text(json.dumps([visit(user) for _ in range(count)]))
    draft.rename(draft.with_suffix(".json"))


if __name__ == "__main__":
    for user in range(int(sys.argv[1])):
        visit_repeatedly.delay(user, int(sys.argv[2]))
