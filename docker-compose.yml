# AKLight in containers: three brokers, any one of which may fail, two producers, a consumer and, on
# request, a container that triggers an alert.
#
#   docker-compose up --build -d                       all services without a profile
#   docker-compose exec broker1 aklight users login-link     a link to the web UI; also `users`, `keys`, `topics`, `top`
#   docker-compose logs -f consumer1                   watch the samples and the alerts
#   AKLIGHT_SAMPLES=false docker-compose up            log only alerts; the last line is then a login link
#   docker-compose kill broker2                        no record is lost, and the cluster continues
#   docker-compose --profile stress up -d stress1      a producer in a container of its own, and
#   docker-compose exec stress1 ./stress cpu 30        load in that container
#   docker-compose --profile jobs up --scale worker=5  also a jobs server and five workers (docs/guides/jobs.md)
#
# producer1 also measures every container of this host's engine, including these.
#
# The file follows the Compose specification. It works with docker-compose 1.29 and with `docker compose`.
# It has no `version:` on purpose: the first does not need it, and the second warns about it.

# All images share the stage that compiles the program, so it runs once. The default profile is that of `cargo run`,
# which is not optimized. AKLIGHT_BUILD_PROFILE=release selects the optimized build, which takes several times as long.
x-build: &build
  context: .
  args: { PROFILE: "${AKLIGHT_BUILD_PROFILE:-dev}" }

# The settings of all containers. None needs a capability or a writable root file system, and only producer1
# runs as root (the reason is given there). Data that must be kept is in named volumes.
x-service: &service
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  # Longer than the broker's own limit for a graceful shutdown.
  stop_grace_period: 20s
  logging: { driver: json-file, options: { max-size: 10m, max-file: "3" } }

# The brokers connect to each other by these names and ports. Port 7090 is only for brokers, and is not
# published. The cluster forms when all three are up for the first time, with empty volumes. From then on
# two of them are enough.
x-broker: &broker
  <<: *service
  build: { <<: *build, target: broker }
  # A broker with peers does not start without the secret. If an engine ignores this condition, `restart` tries again.
  depends_on: { keys: { condition: service_completed_successfully } }

x-broker-environment: &broker-environment
  AKLIGHT_PEERS: "1@broker1:7090,2@broker2:7090,3@broker3:7090"
  # Commands that run in a broker's container read this variable too, and log in as root.
  AKLIGHT_CLUSTER_SECRET_FILE: &secret /app/secret/cluster.secret
  # A Kafka client connects to the address that a broker names, so each network needs a listener of its own. Containers
  # use port 9092. Port 19092 is published, and names the published ports (AKLIGHT_KAFKA_ADVERTISE below).
  AKLIGHT_LISTEN_KAFKA: "0.0.0.0:9092,0.0.0.0:19092"
  AKLIGHT_LISTEN_MQTT: "0.0.0.0:1883"
  # Raise it if leaders change on a busy host although no broker has failed.
  AKLIGHT_ELECTION_TIMEOUT: "${AKLIGHT_ELECTION_TIMEOUT:-250ms}"
  # The samples go to the two partitions of the stream `default`, where they are easy to watch.
  AKLIGHT_CONTAINER_STREAM: "false"
  AKLIGHT_CLI_COMMAND: docker compose exec broker1 aklight
  # `AKLIGHT_ALLOW_FAULTS=true docker-compose up` allows commands such as `aklight debug fault broker2 isolate`.
  AKLIGHT_ALLOW_FAULTS: "${AKLIGHT_ALLOW_FAULTS:-false}"

# Every broker accepts all requests. Clients know all brokers, and connect to the next one if theirs fails.
x-brokers: &brokers "broker1:7000,broker2:7000,broker3:7000"

# Clients wait for their key, connect as soon as a broker is up, and reconnect after a failure. So `depends_on`
# only avoids error messages in the first minute of the logs.
x-producer: &producer
  <<: *service
  build: { <<: *build, target: producer }
  depends_on: [broker1, broker2, broker3]

# With AKLIGHT_CA, a client uses TLS and accepts only the brokers of this cluster.
x-producer-environment: &producer-environment
  AKLIGHT_BROKERS: *brokers
  AKLIGHT_KEY_FILE: /app/keys/producer/producer.key
  AKLIGHT_CA: /app/keys/producer/ca.pem

# The services that run a command and have no further work.
x-command: &command
  <<: *service
  build: { <<: *build, target: command }
  restart: "no"
  # producer1 does not watch them, so the web UI does not list them.
  labels: { aklight.enable: "false" }

# The jobs server and its workers. They connect to each other with mutual TLS, on ports that are not published.
x-jobs: &jobs
  <<: *service
  build: { <<: *build, dockerfile: crates/jobs/Dockerfile }
  profiles: [jobs]
  depends_on: [jobs-keys]
  # Programs may leave processes behind, which the first process of a container must reap.
  init: true

x-jobs-environment: &jobs-environment
  AKLIGHT_BROKERS: *brokers
  AKLIGHT_KEY_FILE: /app/key/key
  AKLIGHT_CA: /app/key/ca.pem
  AKLIGHT_PROGRAMS: /app/programs

x-programs: &programs "${AKLIGHT_PROGRAMS:-./examples/word-count}:/app/programs:ro"

services:
  # Runs at each `up`, and exits. It creates the cluster's secret if there is none, and derives the clients' keys from
  # it. Producers and the consumer have separate volumes, so neither can read the other's key or the secret.
  # docs/operations/cluster.md says how to replace a key or the secret.
  keys:
    <<: *command
    entrypoint: [aklight, secret]
    command: [client-keys, /app/keys]
    network_mode: none
    environment: { AKLIGHT_CLUSTER_SECRET_FILE: *secret }
    volumes:
      - "cluster-secret:/app/secret"
      - "producer-key:/app/keys/producer"
      - "consumer-key:/app/keys/consumer"

  # Prints a login link when the cluster is ready. The link works once, within an hour.
  login:
    <<: *command
    entrypoint: [aklight-login]
    depends_on: [producer1, producer2, consumer1]
    environment:
      AKLIGHT_BROKERS: *brokers
      AKLIGHT_CLUSTER_SECRET_FILE: *secret
      AKLIGHT_PUBLIC_URL: &public-url "http://localhost:${BROKER1_HTTP_PORT:-7070}"
    volumes: ["cluster-secret:/app/secret:ro"]

  # Every client needs a key or a login. The ports are nevertheless published only on loopback, because ports
  # that an engine publishes bypass the host's firewall. For other hosts, replace 127.0.0.1 by this host's
  # address, here and in AKLIGHT_KAFKA_ADVERTISE, and also `localhost` in AKLIGHT_PUBLIC_URL, which is the address in
  # login links. If a port is taken, choose another one, as in `BROKER1_MQTT_PORT=11883 docker-compose up`.
  broker1:
    <<: *broker
    environment:
      <<: *broker-environment
      AKLIGHT_NODE_ID: 1
      AKLIGHT_ADVERTISE: broker1
      # This broker writes the keys `producer` and `consumer` into their volumes when they are renewed.
      AKLIGHT_CLIENT_KEYS_DIR: /app/keys
      AKLIGHT_KAFKA_ADVERTISE: "broker1:9092,127.0.0.1:${BROKER1_KAFKA_PORT:-9092}"
      AKLIGHT_PUBLIC_URL: *public-url
    ports:
      - "127.0.0.1:${BROKER1_PORT:-7000}:7000" # the line protocol: nc localhost 7000
      - "127.0.0.1:${BROKER1_HTTP_PORT:-7070}:7070" # the web UI, /metrics, /cluster
      - "127.0.0.1:${BROKER1_KAFKA_PORT:-9092}:19092" # Kafka
      - "127.0.0.1:${BROKER1_MQTT_PORT:-1883}:1883" # MQTT
    volumes:
      - "broker1-data:/app/data"
      - "cluster-secret:/app/secret:ro"
      - "producer-key:/app/keys/producer"
      - "consumer-key:/app/keys/consumer"

  broker2:
    <<: *broker
    environment:
      <<: *broker-environment
      AKLIGHT_NODE_ID: 2
      AKLIGHT_ADVERTISE: broker2
      AKLIGHT_KAFKA_ADVERTISE: "broker2:9092,127.0.0.1:${BROKER2_KAFKA_PORT:-9093}"
      AKLIGHT_PUBLIC_URL: "http://localhost:${BROKER2_HTTP_PORT:-7071}"
    ports:
      - "127.0.0.1:${BROKER2_PORT:-7001}:7000"
      - "127.0.0.1:${BROKER2_HTTP_PORT:-7071}:7070"
      - "127.0.0.1:${BROKER2_KAFKA_PORT:-9093}:19092"
      - "127.0.0.1:${BROKER2_MQTT_PORT:-1884}:1883"
    volumes: ["broker2-data:/app/data", "cluster-secret:/app/secret:ro"]

  broker3:
    <<: *broker
    environment:
      <<: *broker-environment
      AKLIGHT_NODE_ID: 3
      AKLIGHT_ADVERTISE: broker3
      AKLIGHT_KAFKA_ADVERTISE: "broker3:9092,127.0.0.1:${BROKER3_KAFKA_PORT:-9094}"
      AKLIGHT_PUBLIC_URL: "http://localhost:${BROKER3_HTTP_PORT:-7072}"
    ports:
      - "127.0.0.1:${BROKER3_PORT:-7002}:7000"
      - "127.0.0.1:${BROKER3_HTTP_PORT:-7072}:7070"
      - "127.0.0.1:${BROKER3_KAFKA_PORT:-9094}:19092"
      - "127.0.0.1:${BROKER3_MQTT_PORT:-1885}:1883"
    volumes: ["broker3-data:/app/data", "cluster-secret:/app/secret:ro"]

  producer1:
    <<: *producer
    # The engine's socket belongs to root and to the group docker, whose number differs from host to
    # host. So this container runs as root, without any capabilities, and in the group of the spool. A
    # process that can open the socket can control the whole host, because `:ro` protects the file, not the
    # engine. The producer can send only GET requests. If that is not safe enough, put a proxy in between that
    # accepts only GET requests: remove the socket below, and name the proxy in the environment,
    # DOCKER_HOST: "tcp://docker-proxy:2375".
    user: "0:10001"
    environment:
      <<: *producer-environment
      AKLIGHT_ID: producer1
      # The resource use of containers is read from the host's own files, which are mounted below.
      AKLIGHT_HOST_ROOT: /host
    volumes:
      - "producer1-spool:/app/spool"
      - "producer-key:/app/keys/producer:ro"
      - "/var/run/docker.sock:/var/run/docker.sock:ro"
      # With this file the producer measures the host, not its own container.
      - "/etc/hostname:/host/etc/hostname:ro"
      - "/proc:/host/proc:ro"
      - "/sys/fs/cgroup:/host/sys/fs/cgroup:ro"

  # It runs on the same host as producer1, which measures the containers, so it does not measure them too.
  producer2:
    <<: *producer
    environment: { <<: *producer-environment, AKLIGHT_ID: producer2, AKLIGHT_DOCKER: "off" }
    volumes: ["producer2-spool:/app/spool", "producer-key:/app/keys/producer:ro"]

  consumer1:
    <<: *service
    build: { <<: *build, target: consumer }
    depends_on: [broker1, broker2, broker3]
    environment:
      AKLIGHT_ID: consumer1
      AKLIGHT_BROKERS: *brokers
      AKLIGHT_KEY_FILE: /app/keys/consumer/consumer.key
      AKLIGHT_CA: /app/keys/consumer/ca.pem
      # The rules of config/demo.toml send alerts within seconds, for a demonstration. If this is empty, only the
      # built-in rules apply, which wait for minutes.
      AKLIGHT_RULES: "${AKLIGHT_RULES-/etc/aklight/demo.toml}"
      # Whether every sample is logged, or only alerts.
      AKLIGHT_SAMPLES: "${AKLIGHT_SAMPLES:-true}"
      AKLIGHT_PUBLIC_URL: *public-url
      # Alerts are sent by WhatsApp if these are set in the shell or in a file .env beside this one.
      TWILIO_ACCOUNT_SID: "${TWILIO_ACCOUNT_SID:-}"
      TWILIO_AUTH_TOKEN: "${TWILIO_AUTH_TOKEN:-}"
      TWILIO_FROM_NUMBER: "${TWILIO_FROM_NUMBER:-}"
      TWILIO_TO_NUMBER: "${TWILIO_TO_NUMBER:-}"
      TWILIO_CONTENT_SID: "${TWILIO_CONTENT_SID:-}"
      TWILIO_BASE_URL: "${TWILIO_BASE_URL:-}"
      # A webhook (json, slack, discord, ntfy) and e-mail, in the same way.
      AKLIGHT_WEBHOOK_URL: "${AKLIGHT_WEBHOOK_URL:-}"
      AKLIGHT_WEBHOOK_TEMPLATE: "${AKLIGHT_WEBHOOK_TEMPLATE:-}"
      AKLIGHT_SMTP_URL: "${AKLIGHT_SMTP_URL:-}"
      AKLIGHT_SMTP_FROM: "${AKLIGHT_SMTP_FROM:-}"
      AKLIGHT_SMTP_TO: "${AKLIGHT_SMTP_TO:-}"
    volumes: ["consumer1-offsets:/app/offsets", "consumer-key:/app/keys/consumer:ro"]

  # A producer measures the container in which it runs. This container also has the program ./stress, which
  # runs for 20 seconds when the container starts, and on request.
  stress1:
    <<: *producer
    build: { <<: *build, target: stress }
    profiles: [stress]
    # A limit of its own, so that `./stress memory 30 600` uses more than 80 % of it.
    mem_limit: 700m
    # Likewise, `./stress cpu 30` uses more than 80 % of this limit even if other programs keep the host busy.
    cpus: 0.25
    cpu_shares: 8192
    environment: { <<: *producer-environment, AKLIGHT_ID: stress1, AKLIGHT_DOCKER: "off" }
    volumes: ["stress1-spool:/app/spool", "producer-key:/app/keys/producer:ro"]

  jobs-keys:
    <<: *command
    profiles: [jobs]
    entrypoint: [aklight-jobs-keys, jobs-server, jobs-worker]
    depends_on: [broker1, broker2, broker3]
    environment: { AKLIGHT_BROKERS: *brokers, AKLIGHT_CLUSTER_SECRET_FILE: *secret }
    volumes:
      - "cluster-secret:/app/secret:ro"
      - "jobs-server-key:/app/keys/jobs-server"
      - "jobs-worker-key:/app/keys/jobs-worker"

  jobs:
    <<: *jobs
    command: [server, --id=jobs1, "--listen=0.0.0.0:7060"]
    environment: *jobs-environment
    volumes: ["jobs-server-key:/app/key:ro", *programs]

  worker:
    <<: *jobs
    command: [worker]
    environment: *jobs-environment
    volumes: ["jobs-worker-key:/app/key:ro", *programs]

volumes:
  cluster-secret:
  producer-key:
  consumer-key:
  jobs-server-key:
  jobs-worker-key:
  broker1-data:
  broker2-data:
  broker3-data:
  producer1-spool:
  producer2-spool:
  consumer1-offsets:
  stress1-spool:
