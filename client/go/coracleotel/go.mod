module coracle/coracleotel

go 1.25.0

require (
	coracle v0.0.0
	go.opentelemetry.io/otel v1.43.0
	go.opentelemetry.io/otel/sdk v1.43.0
	go.opentelemetry.io/otel/trace v1.43.0
)

replace coracle => ../
