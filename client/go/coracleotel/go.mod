module coracle/coracleotel

go 1.23.0

require (
	coracle v0.0.0
	go.opentelemetry.io/otel v1.31.0
	go.opentelemetry.io/otel/sdk v1.31.0
	go.opentelemetry.io/otel/trace v1.31.0
)

replace coracle => ../
