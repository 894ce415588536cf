# AKLight for every further machine: measures the machine and its containers, and sends the samples to the machine
# that runs deploy/single.yml.
#
# On that machine, create a key for this one, and print the cluster's certificate:
#
#   docker exec aklight aklight keys add machine2 --role producer
#   docker exec aklight aklight secret ca > ca.pem
#
# On this machine, put the file at deploy/own/ca.pem, and the key into deploy/.env:
#
#   echo 'AKLIGHT_BROKERS=192.168.1.10:7000' >> deploy/.env
#   chmod 600 deploy/.env && editor deploy/.env                 add the line AKLIGHT_KEY=machine2.SECRET
#   docker compose -f deploy/agent.yml up -d --build
#
# On that machine, deploy/single.yml must be started with AKLIGHT_ADDRESS=192.168.1.10, its own address in your
# network. While that machine cannot be reached, samples are stored here, and are sent later.
services:
  agent:
    build: ..
    image: aklight
    container_name: aklight-agent
    command: ["producer"]
    restart: unless-stopped
    init: true
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    # Needed for the engine's socket: see deploy/single.yml.
    user: "0:10001"
    environment:
      AKLIGHT_BROKERS: "${AKLIGHT_BROKERS:?write AKLIGHT_BROKERS=ADDRESS:7000 into deploy/.env, with the address of the machine that runs deploy/single.yml}"
      # The key is a variable, because this container cannot read a private file of another user.
      AKLIGHT_KEY: "${AKLIGHT_KEY:?write AKLIGHT_KEY=ID.SECRET into deploy/.env, as the top of deploy/agent.yml explains}"
      # The agent uses TLS, and sends its key only to a broker of this cluster. The file is not a secret.
      AKLIGHT_CA: /etc/aklight/own/ca.pem
      AKLIGHT_HOST_ROOT: /host
      AKLIGHT_SPOOL_DIR: /app/spool
      # How often the machine and its containers are measured.
      AKLIGHT_INTERVAL: "${AKLIGHT_INTERVAL:-2s}"
      # Prometheus exporters, with commas between them: node=http://192.168.1.10:9100/metrics
      AKLIGHT_SCRAPE:
    volumes:
      - "spool:/app/spool"
      - "./own:/etc/aklight/own:ro"
      - "/var/run/docker.sock:/var/run/docker.sock:ro"
      # The propagation mode `rslave` is needed, so that the container does not keep disks that the machine unmounts.
      # Docker uses it by itself for a folder that contains its own data, if that is possible. If `rslave` is written
      # here, the container does not start where it is not possible, as with Docker Desktop.
      - "/:/host:ro"
    healthcheck: { test: ["CMD", "aklight-health", "producer"] }
    logging: { driver: json-file, options: { max-size: 10m, max-file: "3" } }

volumes:
  spool: { name: aklight-spool }
