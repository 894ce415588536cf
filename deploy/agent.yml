# AKLight for every further host: measures the host and its containers, and sends the samples to the host that runs
# deploy/single.yml. "A second host" in README.md has the commands.
#
# deploy/.env must set AKLIGHT_BROKERS, AKLIGHT_ID and AKLIGHT_KEY, and deploy/own/ca.pem must hold the cluster's
# certificate. While the first host cannot be reached, samples are stored here, and are sent later. base.yml has the
# rest of the definition.
services:
  agent:
    extends: { file: base.yml, service: collector }
    container_name: aklight-agent
    environment:
      AKLIGHT_BROKERS: "${AKLIGHT_BROKERS:?write AKLIGHT_BROKERS=ADDRESS:7000 into deploy/.env, with the address of the host that runs deploy/single.yml}"
      # The key is a variable, because this container cannot read a private file of another user.
      AKLIGHT_KEY: "${AKLIGHT_KEY:?write AKLIGHT_KEY=ID.SECRET into deploy/.env, as README.md explains}"
      # The agent uses TLS, and sends its key only to a broker of this cluster. The file is not a secret.
      AKLIGHT_CA: "${AKLIGHT_CA:-/etc/aklight/own/ca.pem}"
    volumes: ["spool:/app/spool"]

networks:
  # Containers of other projects join this network to be scraped.
  default: { name: aklight }

volumes:
  spool: { name: aklight-spool }
