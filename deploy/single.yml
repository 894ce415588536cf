# AKLight for one host: the container aklight-collector measures the host and its containers, and the container aklight
# keeps the history and sends alerts. Works with docker-compose 1.29 and with `docker compose`.
#
# install.sh starts it. The settings are in the file .env beside this one, a line `NAME=value` for each. Without
# install.sh, create that file with the mode 600, and with the line COMPOSE_PROJECT_NAME=aklight.
#
#   docker compose -f deploy/single.yml up -d        applies a change of the settings
#
#   docker exec aklight aklight users login-link     a link that logs you in to the web UI
#   docker exec aklight aklight alerts test          any command of AKLight
#   docker logs -f aklight                           alerts, and AKLight's own messages
#   docker logs aklight-collector                    problems with engines and exporters
#
# AKLIGHT_PUBLIC_HOST is the DNS name or IP address by which others reach this host. They can connect only if
# AKLIGHT_BIND_ADDRESS is 0.0.0.0, or one of its addresses. AKLIGHT_TLS=required turns on HTTPS, and refuses plain text
# on every port. COMPOSE_PROFILES=jobs adds the server for SQL and jobs.

x-container: &container
  build: { context: .., args: &build-args { PROFILE: "${AKLIGHT_BUILD_PROFILE:-release}" } }
  image: aklight
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  logging: { driver: json-file, options: { max-size: 10m, max-file: "3" } }

x-daemon: &daemon
  <<: *container
  restart: unless-stopped
  # Docker's own init passes signals on and reaps orphaned processes.
  init: true

x-one-time: &one-time
  <<: *container
  labels: { aklight.enable: "false" }
  healthcheck: { disable: true }

services:
  # Runs before each start, and exits.
  prepare:
    <<: *one-time
    entrypoint: [aklight-prepare]
    user: "0:10001"
    network_mode: none
    cap_add: [CHOWN, DAC_OVERRIDE, FOWNER]
    volumes: ["data:/app/data", "producer-key:/app/data/keys/producer"]

  # The broker and the consumer. They parse what clients send, so they are not root, and see nothing of the host.
  aklight:
    <<: *daemon
    container_name: aklight
    # The server's certificate has its host name, under which other containers reach it.
    hostname: aklight
    depends_on: { prepare: { condition: service_completed_successfully } }
    stop_grace_period: 30s
    # The addresses in links and for clients follow the published ones, unless .env sets them.
    command:
      - serve
      - --without-producer
      - "--bind-address=${AKLIGHT_BIND_ADDRESS:-127.0.0.1}"
      - "--published-kafka-port=${AKLIGHT_KAFKA_PORT:-9092}"
      - "--published-mqtt-port=${AKLIGHT_MQTT_PORT:-1883}"
    # Every variable of this file reaches AKLight: `--webhook-url` is AKLIGHT_WEBHOOK_URL, and so on. Variables under
    # `environment` take precedence, so each of them is written as a default.
    env_file: .env
    environment:
      AKLIGHT_LISTEN_KAFKA: "${AKLIGHT_LISTEN_KAFKA:-0.0.0.0:9092}"
      AKLIGHT_LISTEN_MQTT: "${AKLIGHT_LISTEN_MQTT:-0.0.0.0:1883}"
      AKLIGHT_CLI_COMMAND: "${AKLIGHT_CLI_COMMAND:-docker exec -i aklight aklight}"
    # The name of the host itself, for a webhook or an exporter that runs there.
    extra_hosts: &extra-hosts ["host.docker.internal:host-gateway"]
    ports:
      # Every client needs a key or a login. Nevertheless only this host can connect by default, because ports that an
      # engine publishes bypass the host's firewall. If another program has the port of Kafka or MQTT, set
      # AKLIGHT_KAFKA_PORT or AKLIGHT_MQTT_PORT.
      - "${AKLIGHT_BIND_ADDRESS:-127.0.0.1}:7070:7070"
      - "${AKLIGHT_BIND_ADDRESS:-127.0.0.1}:7000:7000"
      - "${AKLIGHT_BIND_ADDRESS:-127.0.0.1}:${AKLIGHT_KAFKA_PORT:-9092}:9092"
      - "${AKLIGHT_BIND_ADDRESS:-127.0.0.1}:${AKLIGHT_MQTT_PORT:-1883}:1883"
    volumes:
      - "data:/app/data"
      - "producer-key:/app/data/keys/producer"
      # For files that settings name, as in AKLIGHT_RULES=/etc/aklight/own/rules.toml. Every user must be able to read
      # them.
      - "./own:/etc/aklight/own:ro"

  collector:
    <<: *daemon
    container_name: aklight-collector
    depends_on: [aklight]
    entrypoint: [aklight-agent]
    # The engine's socket belongs to root and to a group whose number differs from host to host. AKLight sends only
    # GET requests to it, but a process that can open it can control the whole host. To run AKLight without the
    # socket, remove the line with docker.sock below, and set AKLIGHT_DOCKER=off.
    user: "0:10001"
    # For the host's top processes. Without this line, all else works.
    pid: host
    # The image's check is for a broker. An agent that delivers no samples is reported by the rule host-down.
    healthcheck: { disable: true }
    env_file: .env
    environment:
      AKLIGHT_BROKERS: "aklight:7000"
      AKLIGHT_KEY_FILE: /app/key/producer.key
      AKLIGHT_CA: /app/key/ca.pem
      # With `pid: host`, Docker's init is not process 1, and must ask for the orphans.
      TINI_SUBREAPER: "1"
      AKLIGHT_SPOOL_DIR: "${AKLIGHT_SPOOL_DIR:-/app/spool}"
      # The directory in which the host's files are mounted.
      AKLIGHT_HOST_ROOT: "${AKLIGHT_HOST_ROOT:-/host}"
      # How often the host and its containers are measured. With 1s, AKLight takes 50 to 90 % more CPU and disk.
      AKLIGHT_INTERVAL: "${AKLIGHT_INTERVAL:-2s}"
    extra_hosts: *extra-hosts
    volumes:
      - "/var/run/docker.sock:/var/run/docker.sock:ro"
      # The propagation mode `rslave` is needed, so that the container does not keep disks that the host unmounts.
      # Docker uses it by itself for a directory that contains its own data, if that is possible. If `rslave` is written
      # here, the container does not start where it is not possible, as with Docker Desktop.
      - "/:/host:ro"
      - "./own:/etc/aklight/own:ro"
      - "producer-key:/app/key:ro"
      - "spool:/app/spool"
      # Without this, each new container would leave an unused volume for the image's /app/data.
      - { type: tmpfs, target: /app/data }

  # Creates the key of the jobs server, and exits.
  jobs-keys:
    <<: *one-time
    profiles: [jobs]
    entrypoint: [aklight-jobs-keys, jobs-server]
    depends_on: [aklight]
    environment: { AKLIGHT_BROKERS: "aklight:7000", AKLIGHT_CLUSTER_SECRET_FILE: /app/data/data/cluster.secret }
    volumes: ["data:/app/data:ro", "jobs-key:/app/keys/jobs-server"]

  # Serves `aklight sql` and runs jobs. It has no workers, so it opens no port.
  jobs:
    <<: *daemon
    profiles: [jobs]
    build: { context: .., dockerfile: crates/jobs/Dockerfile, args: *build-args }
    image: aklight-jobs
    container_name: aklight-jobs
    command: [server, --id=jobs1]
    depends_on: { jobs-keys: { condition: service_completed_successfully } }
    environment:
      AKLIGHT_BROKERS: "aklight:7000"
      AKLIGHT_KEY_FILE: /app/key/key
      AKLIGHT_CA: /app/key/ca.pem
      AKLIGHT_PROGRAMS: /app/programs
      # For tables and exports in S3.
      AWS_ACCESS_KEY_ID:
      AWS_SECRET_ACCESS_KEY:
      AWS_REGION:
      AWS_ENDPOINT_URL:
    # AKLIGHT_PROGRAMS in .env names the directory of the programs that jobs may run.
    volumes: ["jobs-key:/app/key:ro", "${AKLIGHT_PROGRAMS:-../examples/word-count}:/app/programs:ro"]

networks:
  # Containers of other projects join this network to be scraped, or to send to http://aklight:7070.
  default: { name: aklight }

volumes:
  data: { name: aklight-data }
  producer-key: { name: aklight-producer-key }
  spool: { name: aklight-collector-spool }
  jobs-key: { name: aklight-jobs-key }
