# Adds the ports for Kafka and MQTT clients to single.yml. The clients log in with a key: docs/kafka.md, docs/mqtt.md.
#
#   docker compose -f deploy/single.yml -f deploy/doors.yml up -d
services:
  aklight:
    environment:
      AKLIGHT_KAFKA_LISTEN: "0.0.0.0:9092"
      AKLIGHT_KAFKA_ADVERTISE: "${AKLIGHT_ADDRESS:-127.0.0.1}:9092"
      AKLIGHT_MQTT_LISTEN: "0.0.0.0:1883"
    ports:
      - "${AKLIGHT_ADDRESS:-127.0.0.1}:9092:9092"
      - "${AKLIGHT_ADDRESS:-127.0.0.1}:1883:1883"
