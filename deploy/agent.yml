# AKLight for every further host: measures the host and its containers, and sends the samples to the host that runs
# deploy/single.yml. "Add host" in its web UI gives the command, which sets AKLIGHT_JOIN in deploy/.env.
#
# In place of AKLIGHT_JOIN, deploy/.env may set AKLIGHT_BROKERS, AKLIGHT_ID and AKLIGHT_KEY, with the cluster's
# certificate in deploy/own/ca.pem. While the first host cannot be reached, samples are stored here, and are sent later.
# base.yml has the rest of the definition.
services:
  agent:
    extends: { file: base.yml, service: collector }
    container_name: aklight-agent
    environment:
      # The agent uses TLS, and sends its key only to a broker of this cluster. A join token has its own certificate.
      AKLIGHT_CA: "${AKLIGHT_CA:-/etc/aklight/own/ca.pem}"
    volumes: ["spool:/app/spool"]

networks:
  # Containers of other projects join this network to be scraped.
  default: { name: aklight }

volumes:
  spool: { name: aklight-spool }
