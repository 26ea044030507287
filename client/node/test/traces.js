// Sends one put with OpenTelemetry's SDK, and prints its span for `coracle-jepsen traces`.
"use strict";

const { trace } = require("@opentelemetry/api");
const sdk = require("@opentelemetry/sdk-trace-base");
const { Client } = require("../lib/index.js");

async function main() {
  const exporter = new sdk.InMemorySpanExporter();
  const provider = new sdk.BasicTracerProvider({
    spanProcessors: [new sdk.SimpleSpanProcessor(exporter)],
  });
  trace.setGlobalTracerProvider(provider);
  const client = new Client(process.argv[2]);
  await client.put("secret-key", "secret-value");
  await client.close();
  await provider.forceFlush();
  const spans = exporter.getFinishedSpans();
  const show = (span) => ({ ...span.spanContext(), name: span.name, attributes: span.attributes });
  process.stdout.write(JSON.stringify(spans.map(show)));
}

main();
