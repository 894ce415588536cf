# Builds the image of the jobs server and its workers. Its context is the root of the repository:
#
#   docker build -f crates/jobs/Dockerfile -t aklight-jobs .
#
# It is not a target of the main Dockerfile, because the classic builder builds all stages before a target.

FROM rust:1.100-slim-bookworm AS build
RUN apt-get update \
 && apt-get install -y --no-install-recommends gcc libc6-dev \
 && rm -rf /var/lib/apt/lists/*
WORKDIR /src
# The libraries that this crate uses take their settings from the main workspace.
COPY Cargo.toml ./
COPY common common
COPY crates crates
# Cargo's profile: release or dev.
ARG PROFILE=release
ENV CARGO_INCREMENTAL=0
COPY deploy/build-programs deploy/
RUN CARGO_TARGET_DIR=/tmp/target deploy/build-programs --profile "$PROFILE" /src/out aklight-jobs \
 && rm -r /tmp/target

FROM debian:bookworm-slim AS runtime
# python3 and awk are for the programs of jobs. Build an image from this one if yours need more.
RUN apt-get update \
 && apt-get install -y --no-install-recommends ca-certificates python3 \
 && rm -rf /var/lib/apt/lists/* /var/cache/apt/* \
 && install -d -o 10001 -g 10001 -m 775 /app/key
COPY --from=build /src/out/bin/aklight-jobs /usr/local/bin/
WORKDIR /app
USER 10001:10001
# Each container gets its own volume for the rows that do not fit into memory.
VOLUME /tmp
ENV AKLIGHT_WORK_DIR=/tmp/aklight
ENTRYPOINT ["aklight-jobs"]
