# Builds AKLight's images. Each component is a target of this file.
#
#   docker build -t aklight .                        everything for one machine: deploy/single.yml
#   docker build --target broker -t aklight-broker .
#
# Targets: broker, producer, consumer, stress, command, aklight. All images contain the same program. The file works
# with the classic builder and with BuildKit.

# ---- dependencies: a layer that does not change with AKLight's own code -------------------
# The tag must match rust-toolchain.toml (.ci/run compares them). That file is not copied into the image,
# because rustup would then download clippy and rustfmt.
FROM rust:1.95-slim-bookworm AS build
# aws-lc-rs, which rustls uses, needs gcc and the headers of libc. The slim image has them today. They are
# installed explicitly in case that changes.
RUN apt-get update \
 && apt-get install -y --no-install-recommends gcc libc6-dev \
 && rm -rf /var/lib/apt/lists/*
WORKDIR /src
# The level of optimization, which cargo reads from its environment. The tests of the containers use level 0,
# which is built sooner.
ARG CARGO_PROFILE_RELEASE_OPT_LEVEL=3
ARG CARGO_PROFILE_RELEASE_LTO=thin
# Without debug information, the program has a fifth of the size.
ENV CARGO_PROFILE_RELEASE_DEBUG=0 CARGO_PROFILE_RELEASE_STRIP=true
COPY Cargo.toml Cargo.lock ./
COPY .cargo .cargo
COPY common/Cargo.toml common/
COPY crates/auth/Cargo.toml auth/
COPY crates/queue/Cargo.toml queue/
COPY crates/promql/Cargo.toml promql/
COPY crates/log/Cargo.toml log/
COPY crates/store/Cargo.toml store/
COPY broker/Cargo.toml broker/
COPY producer/Cargo.toml producer/
COPY consumer/Cargo.toml consumer/
COPY stress/Cargo.toml stress/
COPY crates/cli/Cargo.toml cli/
COPY tests/oracle/Cargo.toml oracle/
COPY tests/sim/Cargo.toml sim/
# Empty crates take the place of AKLight's own ones, so that cargo builds only the dependencies. The command is
# the same as the one below, because other flags would build other features.
RUN for crate in common auth log queue promql store broker producer consumer stress cli oracle sim; do \
      mkdir -p "$crate/src" && : > "$crate/src/lib.rs" && echo 'fn main() {}' > "$crate/src/main.rs"; \
    done \
 && rm common/src/main.rs crates/auth/src/main.rs crates/log/src/main.rs crates/queue/src/main.rs crates/promql/src/main.rs \
       crates/store/src/main.rs tests/oracle/src/main.rs \
 && cargo build --release --locked \
      -p aklight -p aklight-stress

# ---- AKLight's own code -------------------------------------------------------------------
# .dockerignore selects the files. They are copied in one step, because the classic builder may take half a minute
# for each step after the dependencies.
COPY . .
# cargo rebuilds a crate if a file is newer than the last build. Copied files keep their times, which are older
# than the build of the empty crates, so the files are touched.
RUN find ./*/src -name '*.rs' -exec touch {} + \
 && cargo build --release --locked \
      -p aklight -p aklight-stress

# ---- the base of all images ---------------------------------------------------------------
FROM debian:bookworm-slim AS runtime
# ca-certificates: the consumer calls Twilio over TLS, and uses the system's certificates.
# procps: `docker-compose exec producer1 ps aux` shows the producer's four processes.
# The folders for the spool and the data are writable for their group. A producer that is root, to open an
# engine's socket, but has none of root's capabilities, can write to them only as a member of the group.
# It reads its key in the same way.
RUN apt-get update \
 && apt-get install -y --no-install-recommends ca-certificates procps \
 && rm -rf /var/lib/apt/lists/* /var/cache/apt/* \
 && groupadd --gid 10001 aklight \
 && useradd --uid 10001 --gid 10001 --no-create-home --home-dir /app --shell /usr/sbin/nologin aklight \
 && mkdir -p /app/data /app/offsets /app/spool /app/secret /app/keys/producer /app/keys/consumer \
      /app/keys/jobs-server /app/keys/jobs-worker \
 && chown 10001:10001 /app/data /app/offsets /app/spool /app/secret /app/keys/* \
 && chmod g+w /app/spool /app/data /app/keys/jobs-server
COPY --from=build /src/target/release/aklight /usr/local/bin/
COPY deploy/docker/health /usr/local/bin/aklight-health
# The licence of Swagger UI, which the program contains, requires this notice.
COPY LICENSE /usr/share/doc/aklight/
WORKDIR /app
# The user is a number, so that an orchestrator can see that it is not root. A new named volume gets the
# owner of the folder on which it is mounted.
USER 10001:10001
STOPSIGNAL SIGTERM

FROM runtime AS broker
# Other containers connect to these ports. Other clients can connect only if the ports are published.
ENV AKLIGHT_DATA_DIR=/app/data AKLIGHT_LISTEN=0.0.0.0:7000 AKLIGHT_LISTEN_HTTP=0.0.0.0:7070
VOLUME /app/data
EXPOSE 7000 7070
# An election, or the restart of another container, takes less than six checks.
HEALTHCHECK --interval=5s --timeout=3s --start-period=30s --retries=6 CMD ["aklight-health", "broker"]
# The watchdog reports why this container is unhealthy. The rule container-unhealthy would repeat that after the recovery.
LABEL aklight.alert.health=off
ENTRYPOINT ["aklight", "broker"]

FROM runtime AS producer
ENV AKLIGHT_SPOOL_DIR=/app/spool
VOLUME /app/spool
HEALTHCHECK --interval=10s --timeout=3s --start-period=10s --retries=3 CMD ["aklight-health", "producer"]
ENTRYPOINT ["aklight", "producer"]

FROM runtime AS consumer
COPY config/demo.toml /etc/aklight/demo.toml
ENV AKLIGHT_OFFSETS_DIR=/app/offsets
VOLUME /app/offsets
HEALTHCHECK --interval=10s --timeout=3s --start-period=10s --retries=3 CMD ["aklight-health", "consumer"]
# The watchdog reports why this container is unhealthy. The rule container-unhealthy would repeat that after the recovery.
LABEL aklight.alert.health=off
ENTRYPOINT ["aklight", "consumer"]

# A producer that measures its own container, and a program that loads this container:
#   docker-compose exec stress1 ./stress cpu 30
FROM producer AS stress
COPY --from=build /src/target/release/stress /app/stress
# The container loads itself for twenty seconds at its start, so that `up stress1` alone triggers the alert. The
# producer runs as the container's first process.
ENTRYPOINT ["/bin/bash", "-c", "./stress cpu 20 & exec aklight producer \"$@\"", "stress1"]

# For the services `keys`, `jobs-keys` and `login` of docker-compose.yml. They keep no data and need no health check.
FROM runtime AS command
COPY deploy/docker/login /usr/local/bin/aklight-login
COPY deploy/docker/jobs-keys /usr/local/bin/aklight-jobs-keys
ENTRYPOINT ["aklight"]

# A broker, a producer and a consumer in one container, for deploy/single.yml. The last target is the default one.
FROM runtime AS aklight
# `aklight job run` reads the job's file where the command runs.
COPY examples/word-count/word-count.toml examples/word-count/
ENV AKLIGHT_DIR=/app/data AKLIGHT_LISTEN=0.0.0.0:7000 AKLIGHT_LISTEN_HTTP=0.0.0.0:7070
VOLUME /app/data
EXPOSE 7000 7070
# Docker takes about 35 ms of processor time to start a check. That is as much as AKLight takes in four seconds.
HEALTHCHECK --interval=60s --timeout=3s --start-period=30s --retries=3 CMD ["aklight-health", "broker"]
# The watchdog reports why this container is unhealthy. The rule container-unhealthy would repeat that after the recovery.
LABEL aklight.alert.health=off
ENTRYPOINT ["aklight"]
CMD ["serve"]
