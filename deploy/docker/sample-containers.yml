# Sample containers to monitor. Each has a different problem, or none:
#
#   docker compose -f deploy/docker/sample-containers.yml -p samples up -d
#   docker compose -f deploy/docker/sample-containers.yml -p samples down -v
#
# Together they use half a CPU and 200 MB. The labels `aklight.…` are rules and settings of AKLight.

x-sample: &sample
  image: debian:bookworm-slim
  init: true
  stop_grace_period: 1s

services:
  idle:
    <<: *sample
    command: sleep infinity

  # Works for a tenth of a second, then sleeps.
  busy:
    <<: *sample
    command: sh -c 'while :; do i=0; while [ $$i -lt 60000 ]; do i=$$((i+1)); done; sleep 0.3; done'

  # Runs at its CPU limit, and close to its memory limit.
  limited:
    <<: *sample
    cpus: 0.2
    mem_limit: 128m
    command: perl -e 'push @x, "a" x 1_000_000 for 1..90; 1 while 1'
    labels:
      aklight.alert.memory: "> 60 for 10s clear < 50"

  # Would use a whole CPU, and is limited to a twentieth.
  throttled:
    <<: *sample
    cpus: 0.05
    command: sh -c 'while :; do :; done'

  # Exits with an error every 20 seconds, and is restarted.
  flapping:
    <<: *sample
    restart: always
    command: sh -c 'sleep 20; exit 1'

  # Exceeds its memory limit, and is OOM-killed, every half minute.
  leaky:
    <<: *sample
    init: false
    restart: always
    mem_limit: 48m
    command: perl -e 'for (1..90) { push @x, "a" x 1_000_000; select undef, undef, undef, 0.4 }'

  unhealthy:
    <<: *sample
    command: sleep infinity
    healthcheck: { test: ["CMD", "false"], interval: 5s, retries: 2, timeout: 2s }

  healthy:
    <<: *sample
    command: sleep infinity
    healthcheck: { test: ["CMD", "true"], interval: 10s, timeout: 2s }

  # Sends a few hundred kilobytes a second to `listener`.
  sender:
    <<: *sample
    depends_on: [listener]
    command: bash -c 'while :; do exec 3<>/dev/tcp/listener/9000 && while head -c 100000 /dev/zero >&3; do sleep 0.25; done; sleep 1; done'

  listener:
    <<: *sample
    command: perl -MIO::Socket::INET -e '$$s = IO::Socket::INET->new(LocalPort => 9000, Listen => 5, ReuseAddr => 1); while ($$c = $$s->accept) { while (sysread $$c, $$b, 65536) {} }'

  # Bypasses the page cache, whose writes cgroup v1 does not count, and the container's own layer, which some
  # engines write from a process of their own.
  writer:
    <<: *sample
    volumes: ["/data"]
    command: sh -c 'while :; do dd if=/dev/zero of=/data/x bs=1M count=4 oflag=direct 2>/dev/null; sleep 1; done'

  # A Prometheus exporter. A producer scrapes it if the two share a network.
  exporter:
    <<: *sample
    command: perl -MIO::Socket::INET -e '$$s = IO::Socket::INET->new(LocalPort => 9100, Listen => 5, ReuseAddr => 1); while ($$c = $$s->accept) { sysread $$c, $$b, 65536; print $$c "HTTP/1.0 200 OK\r\n\r\nsample_requests 13\n"; close $$c }'
    labels: { aklight.scrape: "9100" }

  crashed:
    <<: *sample
    command: sh -c 'exit 3'

  done:
    <<: *sample
    command: "true"

  # Not monitored.
  private:
    <<: *sample
    command: sleep infinity
    labels: { aklight.enable: "false" }
