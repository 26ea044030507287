module coracle

go 1.23.0

require (
	github.com/zeebo/xxh3 v1.0.2
	google.golang.org/grpc v1.75.1 // The last that builds with Go 1.23.
	google.golang.org/protobuf v1.36.6
)
