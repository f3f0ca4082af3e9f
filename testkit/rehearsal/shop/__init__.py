"""The example application: a shop that uses all four services.

It imports nothing from the rest of testkit. Its working directory holds its credentials and its
database, and the clients' usual environment variables hold the URLs.

* Two Django sites under gunicorn keep their sessions in the cache, with a near cache. They read
  secrets through an AppRole, and use locks and the queue.
* Two Celery workers use the queue's SQS API.
* A mailer uses the queue's own client.
* Two schedulers hold an election, whose fencing tokens a SQLite database checks.

One site, one scheduler and Celery connect through the proxy. A process is restarted only where a
manual requires that: for a new `SECRET_KEY` or SQS key, after all of a service's addresses have
changed, and for Celery's workers after an exit or a restore.
"""

LEASE_S = 5.0  # The lease of every lock that the shop takes.
