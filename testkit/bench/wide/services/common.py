"""The rows that all four services have."""

from typing import Final

from testkit.bench.wide.table import Row

ROWS: Final = (
    Row("status", http=lambda x: x.http("GET /status"), command=lambda x: x.run("status")),
    Row("members-list", command=lambda x: x.run("members list")),
    Row("healthz", http=lambda x: x.http("GET /healthz")),
    Row("readyz", http=lambda x: x.http("GET /readyz")),
    Row("metrics", http=lambda x: x.http("GET /metrics")),
    Row("prometheus", http=lambda x: x.http("GET /metrics", format="prometheus")),
)
