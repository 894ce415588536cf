# AKLight for one machine: one small container that measures the machine and its containers, keeps the history and
# sends alerts.
#
#   docker compose -f deploy/single.yml up -d --build        the page: http://localhost:7070
#   docker exec aklight aklight login-link                   a link that logs you in there
#   docker exec aklight aklight alerts test                  any command of AKLight
#   docker logs -f aklight                                   alerts, and AKLight's own messages
#
# Settings are read from the file .env beside this one, a line `NAME=value` for each. Works with docker-compose 1.28 or
# later and with `docker compose`.
services:
  aklight:
    build: ..
    image: aklight
    container_name: aklight
    restart: unless-stopped
    # Docker's own init passes signals on and takes care of processes without a parent.
    init: true
    stop_grace_period: 30s
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    # The engine's socket belongs to root and to a group whose number differs from machine to machine. AKLight sends
    # only GET requests to it, but a process that can open it can control the whole machine. To run AKLight without
    # the socket, remove the line with docker.sock below.
    user: "0:10001"
    environment:
      # The folder in which the machine's own files are mounted.
      AKLIGHT_HOST_ROOT: /host
      # How often the machine and its containers are measured. With 1s, AKLight takes 50 to 90 % more CPU and disk.
      AKLIGHT_INTERVAL: "${AKLIGHT_INTERVAL:-2s}"
      # Prometheus exporters, with commas between them: node=http://192.168.1.10:9100/metrics
      AKLIGHT_SCRAPE:
      # Where alerts are sent. `aklight alerts test` sends a test message.
      AKLIGHT_WEBHOOK_URL: "${AKLIGHT_WEBHOOK_URL:-}"
      AKLIGHT_WEBHOOK_TEMPLATE: "${AKLIGHT_WEBHOOK_TEMPLATE:-}"
      AKLIGHT_SMTP_URL: "${AKLIGHT_SMTP_URL:-}"
      AKLIGHT_SMTP_FROM: "${AKLIGHT_SMTP_FROM:-}"
      AKLIGHT_SMTP_TO: "${AKLIGHT_SMTP_TO:-}"
      TWILIO_ACCOUNT_SID: "${TWILIO_ACCOUNT_SID:-}"
      TWILIO_AUTH_TOKEN: "${TWILIO_AUTH_TOKEN:-}"
      TWILIO_FROM_NUMBER: "${TWILIO_FROM_NUMBER:-}"
      TWILIO_TO_NUMBER: "${TWILIO_TO_NUMBER:-}"
      TWILIO_CONTENT_SID: "${TWILIO_CONTENT_SID:-}"
      # The address of the page in login links.
      AKLIGHT_PUBLIC_URL: "http://${AKLIGHT_ADDRESS:-localhost}:7070"
      # The address of the page, for a link in each message: http://192.168.1.10:7070
      AKLIGHT_PAGE_URL: "${AKLIGHT_PAGE_URL:-}"
      # A file with your own rules, in addition to the built-in ones: /etc/aklight/own/NAME for a file in the folder own/.
      AKLIGHT_RULES: "${AKLIGHT_RULES:-}"
      # How long records are kept, and how many bytes of them in each of two partitions.
      AKLIGHT_RETENTION_HOURS: "${AKLIGHT_RETENTION_HOURS:-168}"
      AKLIGHT_RETENTION_BYTES: "${AKLIGHT_RETENTION_BYTES:-4294967296}"
    ports:
      # Every client needs a key or a login. Only this machine can connect all the same, because ports that an engine
      # publishes bypass the host's firewall. To open the page on your telephone, and for agents on other machines, set
      # AKLIGHT_ADDRESS to this machine's address.
      - "${AKLIGHT_ADDRESS:-127.0.0.1}:7070:7070"
      - "${AKLIGHT_ADDRESS:-127.0.0.1}:7000:7000"
    volumes:
      - "data:/app/data"
      - "./own:/etc/aklight/own:ro"
      - "/var/run/docker.sock:/var/run/docker.sock:ro"
      # The propagation mode `rslave` is needed, so that the container does not keep disks that the machine unmounts.
      # Docker uses it by itself for a folder that contains its own data, if that is possible. If `rslave` is written
      # here, the container does not start where it is not possible, as with Docker Desktop.
      - "/:/host:ro"
    logging: { driver: json-file, options: { max-size: 10m, max-file: "3" } }

volumes:
  data: { name: aklight-data }
