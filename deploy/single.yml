# AKLight for one host: the container aklight-collector measures the host and its containers, and the container aklight
# keeps the history and sends alerts.
#
#   touch deploy/.env && chmod 600 deploy/.env               the settings, a line `NAME=value` for each
#   docker compose -f deploy/single.yml up -d --build        the web UI: http://localhost:7070
#   docker exec aklight aklight users login-link             a link that logs you in there
#   docker exec aklight aklight alerts test                  any command of AKLight
#   docker logs -f aklight                                   alerts, and AKLight's own messages
#   docker logs aklight-collector                            problems with engines and exporters
#
# AKLIGHT_TLS=required in deploy/.env turns on HTTPS, and refuses plain text on every port.
# COMPOSE_PROFILES=jobs in deploy/.env adds the server for SQL and jobs. base.yml has the rest of the definition.
# Works with docker-compose 1.29 and with `docker compose`.
services:
  # Runs before each start, and exits.
  prepare:
    build: { context: .., target: command, args: &build-args { PROFILE: "${AKLIGHT_BUILD_PROFILE:-release}" } }
    entrypoint: [aklight-prepare]
    user: "0:10001"
    read_only: true
    network_mode: none
    cap_drop: [ALL]
    cap_add: [CHOWN, DAC_OVERRIDE, FOWNER]
    labels: { aklight.enable: "false" }
    volumes: ["data:/app/data", "producer-key:/app/data/keys/producer"]

  # The broker and the consumer. They parse what clients send, so they are not root, and see nothing of the host.
  aklight:
    extends: { file: base.yml, service: server }
    container_name: aklight
    depends_on: { prepare: { condition: service_completed_successfully } }
    stop_grace_period: 30s
    # The addresses in links and for clients follow the published ones, unless .env sets them.
    command:
      - serve
      - --without-producer
      - "--published-host=${AKLIGHT_ADDRESS:-127.0.0.1}"
      - "--published-kafka-port=${AKLIGHT_KAFKA_PORT:-9092}"
      - "--published-mqtt-port=${AKLIGHT_MQTT_PORT:-1883}"
    environment:
      AKLIGHT_LISTEN_KAFKA: "${AKLIGHT_LISTEN_KAFKA:-0.0.0.0:9092}"
      AKLIGHT_LISTEN_MQTT: "${AKLIGHT_LISTEN_MQTT:-0.0.0.0:1883}"
      AKLIGHT_CLI_COMMAND: "${AKLIGHT_CLI_COMMAND:-docker exec -i aklight aklight}"
    ports:
      # Every client needs a key or a login. Nevertheless only this host can connect, because ports that an engine
      # publishes bypass the host's firewall. For your phone, and for agents on other hosts, set AKLIGHT_ADDRESS to this
      # host's address. If another program has the port of Kafka or MQTT, set AKLIGHT_KAFKA_PORT or AKLIGHT_MQTT_PORT.
      - "${AKLIGHT_ADDRESS:-127.0.0.1}:7070:7070"
      - "${AKLIGHT_ADDRESS:-127.0.0.1}:7000:7000"
      - "${AKLIGHT_ADDRESS:-127.0.0.1}:${AKLIGHT_KAFKA_PORT:-9092}:9092"
      - "${AKLIGHT_ADDRESS:-127.0.0.1}:${AKLIGHT_MQTT_PORT:-1883}:1883"
    volumes: ["data:/app/data", "producer-key:/app/data/keys/producer"]

  collector:
    extends: { file: base.yml, service: collector }
    container_name: aklight-collector
    depends_on: [aklight]
    environment:
      AKLIGHT_BROKERS: "aklight:7000"
      AKLIGHT_KEY_FILE: /app/key/producer.key
      AKLIGHT_CA: /app/key/ca.pem
    # Without the tmpfs, each new container would leave an unused volume for the image's /app/data.
    volumes: ["producer-key:/app/key:ro", "spool:/app/spool", { type: tmpfs, target: /app/data }]

  # Creates the key of the jobs server, and exits.
  jobs-keys:
    profiles: [jobs]
    build: { context: .., target: command, args: *build-args }
    entrypoint: [aklight-jobs-keys, jobs-server]
    depends_on: [aklight]
    read_only: true
    cap_drop: [ALL]
    labels: { aklight.enable: "false" }
    environment: { AKLIGHT_BROKERS: "aklight:7000", AKLIGHT_CLUSTER_SECRET_FILE: /app/data/data/cluster.secret }
    volumes: ["data:/app/data:ro", "jobs-key:/app/keys/jobs-server"]

  # Serves `aklight sql` and runs jobs. It has no workers, so it opens no port.
  jobs:
    profiles: [jobs]
    build: { context: .., dockerfile: crates/jobs/Dockerfile, args: *build-args }
    image: aklight-jobs
    container_name: aklight-jobs
    command: [server, --id=jobs1]
    depends_on: { jobs-keys: { condition: service_completed_successfully } }
    restart: unless-stopped
    init: true
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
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
    # AKLIGHT_PROGRAMS in deploy/.env names the directory of the programs that jobs may run.
    volumes: ["jobs-key:/app/key:ro", "${AKLIGHT_PROGRAMS:-../examples/word-count}:/app/programs:ro"]
    logging: { driver: json-file, options: { max-size: 10m, max-file: "3" } }

networks:
  # Containers of other projects join this network to be scraped, or to send to http://aklight:7070.
  default: { name: aklight }

volumes:
  data: { name: aklight-data }
  producer-key: { name: aklight-producer-key }
  spool: { name: aklight-collector-spool }
  jobs-key: { name: aklight-jobs-key }
