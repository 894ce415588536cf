# The settings that single.yml and agent.yml extend. This file is not started by itself.
services:
  common:
    build: { context: .., args: { PROFILE: "${AKLIGHT_BUILD_PROFILE:-release}" } }
    image: aklight
    restart: unless-stopped
    # Docker's own init passes signals on and reaps orphaned processes.
    init: true
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    # Every variable of this file reaches AKLight: `--webhook-url` is AKLIGHT_WEBHOOK_URL, and so on. The file must
    # exist. Variables under `environment` take precedence, so each of them is written as a default.
    env_file: .env
    # The name of the host itself, for exporters that run there: AKLIGHT_SCRAPE=http://host.docker.internal:9100/metrics
    extra_hosts: ["host.docker.internal:host-gateway"]
    # For files that settings name, as in AKLIGHT_RULES=/etc/aklight/own/rules.toml. Every user must be able to read them.
    volumes: ["./own:/etc/aklight/own:ro"]
    logging: { driver: json-file, options: { max-size: 10m, max-file: "3" } }

  collector:
    extends: { service: common }
    command: [producer]
    # The engine's socket belongs to root and to a group whose number differs from host to host. AKLight sends only
    # GET requests to it, but a process that can open it can control the whole host. To run AKLight without the
    # socket, remove the line with docker.sock below, and set AKLIGHT_DOCKER=off.
    user: "0:10001"
    # For the host's top processes. Without this line, all else works.
    pid: host
    # The image turns this rule off for a server, which has a watchdog.
    labels: { aklight.alert.health: unhealthy for 1m }
    healthcheck: { test: ["CMD", "aklight-health", "producer"] }
    environment:
      # With `pid: host`, Docker's init is not process 1, and must ask for the orphans.
      TINI_SUBREAPER: "1"
      AKLIGHT_SPOOL_DIR: "${AKLIGHT_SPOOL_DIR:-/app/spool}"
      # The directory in which the host's files are mounted.
      AKLIGHT_HOST_ROOT: "${AKLIGHT_HOST_ROOT:-/host}"
      # How often the host and its containers are measured. With 1s, AKLight takes 50 to 90 % more CPU and disk.
      AKLIGHT_INTERVAL: "${AKLIGHT_INTERVAL:-2s}"
    volumes:
      - "/var/run/docker.sock:/var/run/docker.sock:ro"
      # The propagation mode `rslave` is needed, so that the container does not keep disks that the host unmounts.
      # Docker uses it by itself for a directory that contains its own data, if that is possible. If `rslave` is written
      # here, the container does not start where it is not possible, as with Docker Desktop.
      - "/:/host:ro"

  # single.yml publishes the same ports at AKLIGHT_ADDRESS, whose default is the loopback address too. Compose 1.29
  # accepts such duplicates only when it merges two definitions.
  server:
    extends: { service: common }
    ports:
      - "127.0.0.1:7070:7070"
      - "127.0.0.1:7000:7000"
      - "127.0.0.1:${AKLIGHT_KAFKA_PORT:-9092}:9092"
      - "127.0.0.1:${AKLIGHT_MQTT_PORT:-1883}:1883"
