# syntax=docker/dockerfile:1
# The program in a small image.
#
#     docker build -t fencegate .
#     docker run --rm fencegate --help
#
# `serve` listens on 127.0.0.1 of the container, unless FENCEGATE_LISTEN names another address. For 0.0.0.0 it needs
# clients and TLS, or the settings that allow to do without (docs/security.md).

FROM rust:1.94-bookworm AS build
WORKDIR /src
COPY . .
# The caches keep compiled dependencies between builds.
RUN --mount=type=cache,target=/usr/local/cargo/registry --mount=type=cache,target=/src/target \
    cargo build --profile dist --locked --features otel,zookeeper-tls --bin fencegate \
    && install -s target/dist/fencegate /usr/local/bin/fencegate

FROM debian:bookworm-slim
RUN apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates curl \
    && rm -rf /var/lib/apt/lists/* \
    && useradd --system --uid 7411 --no-create-home --shell /usr/sbin/nologin fencegate \
    && install -d -o fencegate /var/lib/fencegate
COPY --from=build /usr/local/bin/fencegate /usr/local/bin/fencegate
COPY deploy/docker/health-check /usr/local/bin/fencegate-health-check
COPY LICENSE-APACHE LICENSE-MIT /usr/share/doc/fencegate/
USER 7411
# For fencegate.db, if no store is named, and for fencegate.toml.
WORKDIR /var/lib/fencegate
EXPOSE 7411
# The gateway then finishes its requests. Allow it more time than --drain-notice and --drain-timeout together.
STOPSIGNAL SIGTERM
# Only the process itself: a restart would not bring a database back. Load balancers ask /readyz.
HEALTHCHECK --interval=10s --timeout=5s --start-period=20s --retries=3 \
    CMD ["fencegate-health-check"]
ENTRYPOINT ["fencegate"]
CMD ["serve"]
