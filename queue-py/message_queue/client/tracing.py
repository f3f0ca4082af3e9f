"""Propagation of OpenTelemetry's trace context from producers to consumers.

The context travels in the W3C headers `traceparent` and `tracestate`, as it does over HTTP. The
application's global propagator is not used, because it would also store baggage in each message.

An application that has not imported OpenTelemetry has no spans. This module therefore never imports
the package first, and costs such an application one dictionary lookup per call.
"""

import sys
from collections.abc import Callable, Mapping
from functools import cache, partial
from typing import Any

_API_MODULE = "opentelemetry.trace"
_TRACE_HEADERS = ("traceparent", "tracestate")

type Detach = Callable[[], None]
"""A function that restores the previous context. Call it in the same task or thread."""


class _OpenTelemetry:
    """The parts of the optional package that this module uses."""

    def __init__(self) -> None:
        from opentelemetry import context, trace
        from opentelemetry.trace.propagation import tracecontext

        self.attach = context.attach
        self.detach = context.detach
        self.current_context = context.get_current
        self.current_span = trace.get_current_span
        self.propagator = tracecontext.TraceContextTextMapPropagator()


_load_api = cache(_OpenTelemetry)


def inject(headers: object) -> object:
    """Return `headers` with the current trace context, unless they have their own."""
    if _API_MODULE not in sys.modules:
        return headers
    trace_headers: dict[str, str] = {}
    _load_api().propagator.inject(trace_headers)
    if not trace_headers:
        return headers
    if headers is None:
        return trace_headers
    # Headers of the wrong type stay unchanged, so that they cause the usual error.
    if isinstance(headers, Mapping) and all(str(name).lower() != "traceparent" for name in headers):
        return {**trace_headers, **headers}
    return headers


def current_span() -> object:
    """Return the current span, or None if the application does not use OpenTelemetry."""
    return _load_api().current_span() if _API_MODULE in sys.modules else None


def attach(headers: Mapping[str, Any], loop_span: object) -> Detach | None:
    """Make a message's trace context the current one. Return None if the context is unchanged.

    `loop_span` is the span that was current when `consume` yielded the message. Any other active
    span is the application's own for processing the message. As OpenTelemetry's messaging
    conventions advise, that span stays current and receives a link to the producer.
    """
    if not headers or _API_MODULE not in sys.modules:
        return None
    trace_headers = {
        name.lower(): value
        for name, value in headers.items()
        if name.lower() in _TRACE_HEADERS and isinstance(value, str)
    }
    api = _load_api()
    context = api.propagator.extract(trace_headers, api.current_context())
    # The IDs are equal if the headers have no valid context, or if the application has already
    # continued the trace with a span of its own, which must remain the parent.
    producer, span = api.current_span(context).get_span_context(), api.current_span()
    if producer.trace_id == span.get_span_context().trace_id:
        return None
    if span is not loop_span and span.get_span_context().is_valid:
        if span.is_recording() and hasattr(span, "add_link"):  # OpenTelemetry 1.23 added it.
            span.add_link(producer)
        return None
    return partial(api.detach, api.attach(context))
