"""The routes that every node provides: health checks, status, metrics, events and the dashboard."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Protocol, cast

import msgspec
from aiohttp import web

from .errors import ApiError
from .events import EventHub
from .request import Call
from .routes import Route, document
from .static import PAGE_HEADERS, Pages

PROMETHEUS = "text/plain; version=0.0.4; charset=utf-8"
FIGURES_S = 0.5  # Interval of the `figures` event, which has the same data as GET /metrics.
encode = msgspec.json.Encoder().encode


class EventsQuery(msgspec.Struct):
    """Query parameters of `GET /events`. `kinds` is a comma-separated list of event kinds."""

    kinds: str = ""


class Inspected(Protocol):
    """The interface that a node implements for the common routes."""

    def status(self) -> object:
        """Return the body of `GET /status`."""

    def not_ready_because(self) -> str | None:
        """Return why the node cannot serve requests, or None if it can."""

    def metrics_json(self) -> object:
        """Return the body of `GET /metrics`."""

    def metrics_prometheus(self) -> bytes:
        """Return the metrics in the Prometheus text format."""


def routes(
    node: Inspected, hub: EventHub, pages: Pages, own: Sequence[Route], title: str, version: str
) -> tuple[Route, ...]:
    """Return a service's routes together with the common ones.

    `/openapi.json` describes them all.
    """

    def status(call: Call) -> None:
        call.answer(encode(node.status()))

    def healthz(call: Call) -> None:
        call.answer(b'{"status":"alive"}')

    def readyz(call: Call) -> None:
        reason = node.not_ready_because()
        if reason is not None:
            raise not_ready(reason)
        call.answer(b'{"status":"ready"}')

    def metrics(call: Call) -> None:
        asked = call.query().get("format")
        if asked not in (None, "json", "prometheus"):
            raise ApiError(
                400, "Invalid field", field="format", detail="expected json or prometheus"
            )
        if asked == "prometheus" or (asked is None and prefers_text(call.headers.get("Accept"))):
            call.answer(node.metrics_prometheus(), content_type=PROMETHEUS)
        else:
            call.answer(encode(node.metrics_json()))

    def openapi(call: Call) -> None:
        call.answer(described)

    def dashboard(call: Call) -> None:
        show("index.html", call)

    def page_file(call: Call) -> None:
        show(call.names["file"], call)

    def show(name: str, call: Call) -> None:
        body, content_type = pages.find(name)
        call.answer(body, headers=PAGE_HEADERS, content_type=content_type)

    async def events(request: web.BaseRequest) -> web.StreamResponse:
        return await hub.stream(request)

    hub.every(FIGURES_S, "figures", lambda: cast("Mapping[str, object]", node.metrics_json()))
    ready = {200: "Ready", 503: "The node is not ready. The body gives the reason."}
    found = (
        *own,
        Route("GET", "/status", status, "Get the state of this node"),
        Route("GET", "/healthz", healthz, "Liveness check", None),
        Route("GET", "/readyz", readyz, "Readiness check", None, answers=ready),
        Route("GET", "/metrics", metrics, "Get metrics as JSON or in the Prometheus format"),
        Route(
            "GET",
            "/events",
            events,
            "Subscribe to server-sent events",
            query=EventsQuery,
            media_type="text/event-stream",
            streams=True,
        ),
        Route("GET", "/openapi.json", openapi, "Get this OpenAPI document", None),
        Route("GET", "/", dashboard, "Dashboard", None, media_type="text/html"),
        Route(
            "GET",
            "/page/{file}",
            page_file,
            "Get a static file of the dashboard",
            None,
            answers={200: "OK", 404: "No such file"},
            media_type="text/javascript",
        ),
    )
    described = encode(document(found, title, version))
    return found


def not_ready(reason: str) -> ApiError:
    """Return a 503 error that includes the reason why the node is not ready."""
    return ApiError(503, "Not ready", headers={"Retry-After": "1"}, reason=reason)


def prefers_text(accept: str | None) -> bool:
    """Return whether an `Accept` header prefers plain text to JSON (RFC 9110, section 12.5.1).

    Prometheus prefers text. A browser that sends `application/json, text/plain, */*` does not.
    """
    asked = accept or ""
    text = max(_quality(asked, "text/plain"), _quality(asked, "application/openmetrics-text"))
    return text > _quality(asked, "application/json")


def _quality(accept: str, media_type: str) -> float:
    """Return the weight of the most specific range that matches the type, or 0 if none matches."""
    best = (-1, 0.0)
    for part in accept.split(","):
        given, *parameters = (each.strip().lower() for each in part.split(";"))
        weight = next((p[2:] for p in parameters if p.startswith("q=")), "1")
        ranges = ("*/*", media_type.partition("/")[0] + "/*", media_type)
        if given in ranges and weight.replace(".", "", 1).isdigit():
            best = max(best, (ranges.index(given), float(weight)))
    return best[1]
