// Opens the span of a call, if the program uses OpenTelemetry. Errors are never recorded whole,
// because their messages quote keys.
"use strict";

/** @import { Fields } from "./checks.js" */
/** @import { Failure } from "./errors.js" */

/**
 * Where every copy of `@opentelemetry/api` 1.x registers the program's provider. Looking there needs
 * no dependency, and also works in a bundle.
 */
const API = Symbol.for("opentelemetry.js.api.1");
/** `SpanKind.CLIENT` and `SpanStatusCode.ERROR`. */
const CLIENT = 2;
const ERROR = 2;

/** The operation of each kind or name of call that has a span, as in the bridge's `trace.rs`. */
const OPERATIONS = new Map([
  ["get", "get"],
  ["multiGet", "batch_get"],
  ["readIn", "batch_get"],
  ["put", "put"],
  ["delete", "delete"],
  ["increment", "write"],
  ["append", "write"],
  ["touch", "write"],
  ["batch", "batch"],
  ["scanPage", "scan"],
  ["scanIn", "scan"],
  ["deleteRange", "delete_range"],
  ["deleteStep", "delete_range"],
  ["finish", "commit"],
  ["cachedGet", "get"],
  ["getAndPut", "put"],
  ["getAndDelete", "delete"],
  ["incrementWithin", "write"],
  ["tryIncrement", "write"],
  ["list", "scan"],
  ["snapshot", "snapshot"],
  ["enqueue", "enqueue"],
]);

/**
 * Starts a call's span below the active one. Returns nothing if it gets none, or has one already.
 * @param {Fields} fields
 * @returns {{ traceparent: string, end: (failure: Failure | undefined) => void } | undefined}
 */
function beginSpan(fields) {
  const provider = /** @type {any} */ (globalThis)[API]?.trace;
  const operation = provider && !fields.traceparent && OPERATIONS.get(fields.call ?? fields.kind);
  if (!operation) return undefined;
  const keyspace = operation === "enqueue" ? "queues" : (fields.keyspace ?? "default");
  const items = (fields.kind === "batch" ? fields.operations : fields.keys)?.length ?? 1;
  const attributes = {
    "db.system.name": "coracle",
    "db.namespace": keyspace,
    "db.operation.name": operation,
    ...(items > 1 && { "db.operation.batch.size": items }),
  };
  const tracer = provider.getTracer("coracle-kv");
  const span = tracer.startSpan(`${operation} ${keyspace}`, { kind: CLIENT, attributes });
  const { traceId, spanId, traceFlags } = span.spanContext();
  return {
    traceparent: `00-${traceId}-${spanId}-0${traceFlags & 1}`,
    end(failure) {
      if (failure) {
        if (failure.reason) span.setAttribute("db.response.status_code", failure.reason);
        span.setAttribute("error.type", failure.reason ?? failure.kind);
        span.setStatus({ code: ERROR });
      }
      span.end();
    },
  };
}

exports.beginSpan = beginSpan;
