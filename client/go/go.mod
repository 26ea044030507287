module coracle

go 1.25.0

require (
	github.com/zeebo/xxh3 v1.0.2
	google.golang.org/grpc v1.82.1
	google.golang.org/protobuf v1.36.11
)
