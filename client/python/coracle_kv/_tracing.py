"""Opens the span of a call, if the program uses OpenTelemetry.

Exceptions are never recorded, because their messages quote keys.
"""

from sys import modules
from typing import Any

from ._errors import CoracleError
from ._native import Call, __version__

# A program that traces has imported this module, so no other program pays for the import.
API = "opentelemetry.trace"

# The latest provider, and its tracer.
_tracer: list[tuple[Any, Any]] = [(None, None)]


class Span:
    """A span that ends with its `with` block."""

    def __init__(self, span: Any) -> None:
        self._span = span

    def fail(self, error: BaseException) -> None:
        kind = type(error).__name__
        if isinstance(error, CoracleError):
            kind = error.reason or error.kind
            if error.reason:
                self._span.set_attribute("db.response.status_code", error.reason)
        self._span.set_attribute("error.type", kind)
        api: Any = modules[API]
        self._span.set_status(api.Status(api.StatusCode.ERROR))

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if error is not None:
            self.fail(error)
        self._span.end()


def begin(call: Call[Any]) -> Span | None:
    """Gives a call its span. Returns `None` if it gets none, or has one already."""
    api: Any = modules[API]
    # Another thread may still be importing the module.
    if not hasattr(api, "get_tracer_provider"):
        return None
    provider = api.get_tracer_provider()
    if isinstance(provider, api.ProxyTracerProvider) or not (traced := call.traced_as()):
        return None
    known, tracer = _tracer[0]
    if known is not provider:
        tracer = provider.get_tracer("coracle-kv", __version__)
        _tracer[0] = (provider, tracer)
    operation, keyspace, items = traced
    attributes: dict[str, str | int] = {
        "db.system.name": "coracle",
        "db.namespace": keyspace,
        "db.operation.name": operation,
    }
    if items > 1:
        attributes["db.operation.batch.size"] = items
    name = f"{operation} {keyspace}"
    span = tracer.start_span(name, kind=api.SpanKind.CLIENT, attributes=attributes)
    ids = span.get_span_context()
    if call.set_trace(f"00-{ids.trace_id:032x}-{ids.span_id:016x}-{ids.trace_flags:02x}"):
        return Span(span)
    span.end()
    return None
