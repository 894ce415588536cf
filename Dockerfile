# Builds AKLight's images. Each component is a target of this file.
#
#   docker build -t aklight .                        everything for one host: deploy/single.yml
#   docker build --target broker -t aklight-broker .
#
# Targets: broker, producer, consumer, stress, command, agent, aklight. All but `agent` contain the same programs. The
# file works with the classic builder and with BuildKit. `--build-arg PROFILE=dev` builds unoptimized programs, which
# takes a fraction of the time.

# ---- the workspace without its code --------------------------------------------------------
# Keeps the manifests, and a stub of each file that can be the root of a target. The result does not change when code is
# edited, so the layer that builds the dependencies from it stays in the cache.
FROM debian:bookworm-slim AS manifests
COPY . /src
RUN cd /src \
 && find . -type f ! -name Cargo.toml ! -name Cargo.lock ! -path './.cargo/*' ! -name '*.rs' -delete \
 && find . -path '*/src/*.rs' ! -name lib.rs ! -name main.rs ! -path '*/src/bin/*' -delete \
 && find . -type d -empty -delete \
 && for file in $(find . -name '*.rs'); do echo '#![allow(warnings)] fn main() {}' >"$file"; done

# ---- the programs -------------------------------------------------------------------------
# The tag must match rust-toolchain.toml. That file is not copied into the image, because rustup would then download
# clippy and rustfmt.
FROM rust:1.100-slim-bookworm AS build
# aws-lc-rs, which rustls uses, needs gcc and the headers of libc. The slim image has them today. They are
# installed explicitly in case that changes.
RUN apt-get update \
 && apt-get install -y --no-install-recommends gcc libc6-dev \
 && rm -rf /var/lib/apt/lists/*
WORKDIR /src
# Cargo's profile: release or dev.
ARG PROFILE=release
ENV CARGO_INCREMENTAL=0
COPY --from=manifests /src .
COPY deploy/build-programs deploy/
# Both commands must be the same, because other flags would select other features.
RUN deploy/build-programs --profile "$PROFILE" /tmp/stubs aklight aklight-agent stress
COPY . .
# cargo rebuilds a crate if a file is newer than the last build. Copied files keep their times, which are older
# than the build of the stubs, so the files are touched.
RUN find . -path ./target -prune -o -name '*.rs' -exec touch {} + \
 && deploy/build-programs --profile "$PROFILE" /src/out aklight aklight-agent stress \
 && rm -r target

# ---- the base of all images ---------------------------------------------------------------
FROM debian:bookworm-slim AS runtime
# ca-certificates: the consumer calls Twilio over TLS, and uses the system's certificates.
# procps: `docker-compose exec producer1 ps aux` shows the producer's four processes.
# The directories for the spool and the data are writable for their group. A producer that is root, to open an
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
 && chmod g+w /app/spool /app/data /app/keys/jobs-server \
 && ln -s "../lib/aklight/agents/aklight-agent-linux-$(dpkg --print-architecture)" /usr/local/bin/aklight-agent
COPY --from=build /src/out/bin/aklight /usr/local/bin/
# The agents that Add host installs on other hosts.
COPY --from=build /src/out/lib /usr/local/lib
COPY deploy/docker/health /usr/local/bin/aklight-health
# The license of Swagger UI, which the program contains, requires this notice.
COPY LICENSE /usr/share/doc/aklight/
WORKDIR /app
# The user is a number, so that an orchestrator can see that it is not root. A new named volume gets the
# owner of the directory on which it is mounted.
USER 10001:10001
STOPSIGNAL SIGTERM
# AKLight prints its alerts, which quote the lines that log rules have found.
LABEL aklight.alert.log=off

FROM runtime AS broker
# Other containers connect to these ports. Other clients can connect only if the ports are published.
ENV AKLIGHT_DATA_DIR=/app/data AKLIGHT_LISTEN=0.0.0.0:7000 AKLIGHT_LISTEN_HTTP=0.0.0.0:7070
VOLUME /app/data
EXPOSE 7000 7070
# An election, or the restart of another container, takes less than four checks. On a busy host, Docker needs seconds
# merely to start one.
HEALTHCHECK --interval=15s --timeout=30s --start-period=30s --retries=4 CMD ["aklight-health"]
# The watchdog reports why this container is unhealthy. The rule container-unhealthy would repeat that after the recovery.
LABEL aklight.alert.health=off
ENTRYPOINT ["aklight", "broker"]

FROM runtime AS producer
ENV AKLIGHT_SPOOL_DIR=/app/spool
VOLUME /app/spool
ENTRYPOINT ["aklight", "producer"]

FROM runtime AS consumer
COPY config/demo.toml /etc/aklight/demo.toml
ENV AKLIGHT_OFFSETS_DIR=/app/offsets
VOLUME /app/offsets
ENTRYPOINT ["aklight", "consumer"]

# A producer that measures its own container, and a program that loads this container:
#   docker-compose exec stress1 ./stress cpu 30
FROM producer AS stress
COPY --from=build /src/out/bin/stress /app/stress
# The container loads itself for twenty seconds at its start, so that `up stress1` alone triggers the alert. The
# producer runs as the container's first process.
ENTRYPOINT ["/bin/bash", "-c", "./stress cpu 20 & exec aklight producer \"$@\"", "stress1"]

# For the services `keys`, `jobs-keys` and `login` of docker-compose.yml. They keep no data and need no health check.
FROM runtime AS command
COPY deploy/docker/login /usr/local/bin/aklight-login
COPY deploy/docker/jobs-keys /usr/local/bin/aklight-jobs-keys
ENTRYPOINT ["aklight"]

# Only the agent, for further hosts. It is root, because the group of an engine's socket differs from host to host. It
# needs none of root's capabilities.
FROM scratch AS agent
COPY --from=runtime /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
COPY --from=build /src/out/bin/aklight-agent /usr/local/bin/aklight-agent
ENV AKLIGHT_SPOOL_DIR=/app/spool AKLIGHT_INTERVAL=2s
VOLUME /app/spool
LABEL aklight.alert.log=off
ENTRYPOINT ["/usr/local/bin/aklight-agent"]

# The image of deploy/single.yml and deploy/helm. The last target is the default one.
FROM runtime AS aklight
# `aklight job run` reads the job's file where the command runs.
COPY examples/word-count/word-count.toml examples/word-count/
# For the containers that run once, before the others.
COPY deploy/docker/prepare /usr/local/bin/aklight-prepare
COPY deploy/docker/jobs-keys /usr/local/bin/aklight-jobs-keys
ENV AKLIGHT_DIR=/app/data AKLIGHT_LISTEN=0.0.0.0:7000 AKLIGHT_LISTEN_HTTP=0.0.0.0:7070
VOLUME /app/data
EXPOSE 7000 7070
# Docker takes about 35 ms of CPU time to start a check. That is as much as AKLight takes in four seconds.
HEALTHCHECK --interval=60s --timeout=30s --start-period=30s --retries=3 CMD ["aklight-health"]
# The watchdog reports why this container is unhealthy. The rule container-unhealthy would repeat that after the recovery.
LABEL aklight.alert.health=off
ENTRYPOINT ["aklight"]
CMD ["serve"]
