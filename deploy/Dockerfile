# Builds the image of a Coracle node from this checkout:
#   docker build -f deploy/Dockerfile -t coracle --build-arg GIT=$(git rev-parse --short HEAD) .
FROM rust:1.95-bookworm AS build
# libclang: bindgen reads RocksDB's header.
RUN apt-get update \
 && apt-get install -y --no-install-recommends libclang-dev g++ make \
 && rm -rf /var/lib/apt/lists/*
WORKDIR /src
COPY . .
# The commit, for coracle_build_info.
ARG GIT=""
# The cache mounts keep compiled dependencies, mainly RocksDB, between builds.
RUN --mount=type=cache,target=/usr/local/cargo/registry --mount=type=cache,target=/src/target \
    CORACLE_GIT="$GIT" cargo build --release --locked -p coracle-cli --features cloud,jemalloc \
 && install -D target/release/coracle /out/coracle

FROM debian:bookworm-slim
# ca-certificates: the controller fetches the keys of JWT issuers over HTTPS.
RUN apt-get update \
 && apt-get install -y --no-install-recommends ca-certificates libstdc++6 \
 && rm -rf /var/lib/apt/lists/* \
 && groupadd --gid 10001 coracle \
 && useradd --uid 10001 --gid coracle --no-create-home --home-dir /var/lib/coracle coracle \
 && install -d -o coracle -g coracle -m 0700 /var/lib/coracle
COPY --from=build /out/coracle /usr/local/bin/coracle
LABEL org.opencontainers.image.title="coracle" \
      org.opencontainers.image.description="A strongly consistent, sharded key-value service" \
      org.opencontainers.image.licenses="MIT OR Apache-2.0"
USER 10001:10001
# A container must listen beyond loopback, so the node starts only with --credentials
# (CORACLE__TLS__CREDENTIALS), which user 10001 must be able to read, or with --insecure.
ENV CORACLE__NODE__DATA_DIR=/var/lib/coracle \
    CORACLE__LISTEN__CLIENT=0.0.0.0:7400 \
    CORACLE__LISTEN__PEER=0.0.0.0:7500 \
    CORACLE__LISTEN__HTTP=0.0.0.0:7600
VOLUME /var/lib/coracle
EXPOSE 7400 7500 7600
# The node transfers its leaderships and exits at most 12 s after node.stop_delay, so use
# docker stop --time 30.
STOPSIGNAL SIGTERM
# Unhealthy only after a minute, because a restart does not fix a brief disk stall.
HEALTHCHECK --interval=5s --timeout=3s --start-period=30s --retries=12 \
  CMD ["bash", "-c", "exec 3<>/dev/tcp/127.0.0.1/7600 && printf 'GET /livez HTTP/1.0\\r\\n\\r\\n' >&3 && read -r _ code _ <&3 && [ \"$code\" = 200 ]"]
ENTRYPOINT ["coracle"]
CMD ["server"]
