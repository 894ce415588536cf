# Containers to watch, each in trouble of its own kind (or in none):
#
#   docker-compose -f deploy/docker/zoo.yml -p zoo up -d       and `docker-compose -f deploy/docker/zoo.yml -p zoo down -v -t 1`
#
# They take half a processor and 200 MB together. The labels `aklight.…` are rules and settings of
# AKLight; MONITORING.md lists them.

x-animal: &animal
  image: debian:bookworm-slim
  init: true
  stop_grace_period: 1s

services:
  idle:
    <<: *animal
    command: sleep infinity

  # A tenth of a second of work, then a rest.
  busy:
    <<: *animal
    command: sh -c 'while :; do i=0; while [ $$i -lt 60000 ]; do i=$$((i+1)); done; sleep 0.3; done'

  # At its limits of processor and memory, without breaking them.
  limited:
    <<: *animal
    cpus: 0.2
    mem_limit: 128m
    command: perl -e 'push @x, "a" x 1_000_000 for 1..90; 1 while 1'
    labels:
      aklight.alert.memory: "> 60 for 10s clear < 50"

  # Wants a whole processor and gets a twentieth.
  throttled:
    <<: *animal
    cpus: 0.05
    command: sh -c 'while :; do :; done'

  # Ends with an error every 20 seconds, and is started again.
  flapping:
    <<: *animal
    restart: always
    command: sh -c 'sleep 20; exit 1'

  # Takes more memory than it may have, every half minute.
  leaky:
    <<: *animal
    init: false
    restart: always
    mem_limit: 48m
    command: perl -e 'for (1..90) { push @x, "a" x 1_000_000; select undef, undef, undef, 0.4 }'

  unhealthy:
    <<: *animal
    command: sleep infinity
    healthcheck: { test: ["CMD", "false"], interval: 5s, retries: 2, timeout: 2s }

  healthy:
    <<: *animal
    command: sleep infinity
    healthcheck: { test: ["CMD", "true"], interval: 10s, timeout: 2s }

  # Talks to `listener`, some hundred kilobytes a second.
  talker:
    <<: *animal
    depends_on: [listener]
    command: bash -c 'while :; do exec 3<>/dev/tcp/listener/9000 && while head -c 100000 /dev/zero >&3; do sleep 0.25; done; sleep 1; done'

  listener:
    <<: *animal
    command: perl -MIO::Socket::INET -e '$$s = IO::Socket::INET->new(LocalPort => 9000, Listen => 5, ReuseAddr => 1); while ($$c = $$s->accept) { while (sysread $$c, $$b, 65536) {} }'

  # Past the kernel's cache, which the old control groups (v1) do not count, and past the container's own
  # layer, which some engines keep in a process of theirs.
  writer:
    <<: *animal
    volumes: ["/data"]
    command: sh -c 'while :; do dd if=/dev/zero of=/data/x bs=1M count=4 oflag=direct 2>/dev/null; sleep 1; done'

  # A Prometheus exporter. A producer scrapes it if the two share a network.
  exporter:
    <<: *animal
    command: perl -MIO::Socket::INET -e '$$s = IO::Socket::INET->new(LocalPort => 9100, Listen => 5, ReuseAddr => 1); while ($$c = $$s->accept) { sysread $$c, $$b, 65536; print $$c "HTTP/1.0 200 OK\r\n\r\nanimals_fed 13\n"; close $$c }'
    labels: { aklight.scrape: "9100" }

  crashed:
    <<: *animal
    command: sh -c 'exit 3'

  done:
    <<: *animal
    command: "true"

  # Not watched.
  private:
    <<: *animal
    command: sleep infinity
    labels: { aklight.enable: "false" }
