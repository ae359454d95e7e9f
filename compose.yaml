# Three servers and the proxy on one machine: docs/operations/compose.md
#
#   docker compose up --detach --wait
#   export REDISCLI_AUTH=$(docker compose exec -T proxy cat /secrets/password)
#   redis-cli -p 7000 incr visits
name: pontoon

x-container: &container
  image: localhost/pontoon
  pull_policy: never
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-service: &service
  <<: *container
  restart: unless-stopped
  stop_grace_period: 1m
  depends_on:
    secrets: { condition: service_completed_successfully }

x-server: &server
  <<: *service
  mem_limit: ${PONTOON_MEMORY_LIMIT:-2g}

x-client-settings: &client-settings
  PONTOON_SERVERS: server-1:7001,server-2:7001,server-3:7001
  PONTOON_PASSWORD_FILE: /secrets/password

x-server-settings: &server-settings
  <<: *client-settings
  PONTOON_PEERS: server-1:8001,server-2:8001,server-3:8001
  PONTOON_PEER_LISTEN: 0.0.0.0:8001
  PONTOON_SECRET_FILE: /secrets/secret
  # The console's port is published only for this machine, but a browser there looks like a remote one.
  PONTOON_ADMIN_LOGIN_WITHOUT_TLS: "true"
  # The default follows the limit. If you set this, the limit must be twice as much, plus 1.5 GiB: docs/operations/memory.md
  PONTOON_MEMORY_BYTES:

services:
  # Builds the image for all services. Creates the servers' secret and the clients' password once.
  secrets:
    <<: *container
    build: { context: ., dockerfile: Containerfile }
    command: [secret, /secrets/secret, /secrets/password]
    volumes: ["secrets:/secrets"]
    healthcheck: { disable: true }

  server-1:
    <<: *server
    environment: { <<: *server-settings, PONTOON_ADVERTISE: "server-1:8001" }
    volumes: ["data-1:/data", "secrets:/secrets:ro"]
    ports: ["127.0.0.1:9001:9001"]

  server-2:
    <<: *server
    environment: { <<: *server-settings, PONTOON_ADVERTISE: "server-2:8001" }
    volumes: ["data-2:/data", "secrets:/secrets:ro"]
    ports: ["127.0.0.1:9002:9001"]

  server-3:
    <<: *server
    environment: { <<: *server-settings, PONTOON_ADVERTISE: "server-3:8001" }
    volumes: ["data-3:/data", "secrets:/secrets:ro"]
    ports: ["127.0.0.1:9003:9001"]

  proxy:
    <<: *service
    command: [proxy, --listen, "0.0.0.0:7000"]
    # A tmpfs mount wouldn't survive a restart of the container.
    environment: { <<: *client-settings, PONTOON_PROXY_RUNTIME_DIR: /journal }
    volumes: ["journal:/journal", "secrets:/secrets:ro"]
    ports: ["127.0.0.1:${PONTOON_PORT:-7000}:7000"]
    healthcheck:
      test: [CMD, pontoon, ready, --proxy, "127.0.0.1:7000"]

  # Runs only with COMPOSE_PROFILES=archive: docs/operations/archive.md
  archive:
    <<: *service
    profiles: [archive]
    command: [archive]
    environment:
      <<: *client-settings
      # For the archiver's spool, and for `history --key` and `verify` in this container.
      TMPDIR: /spool
      PONTOON_ARCHIVE: ${PONTOON_ARCHIVE:-/backups}
      PONTOON_ARCHIVE_RETENTION: ${PONTOON_ARCHIVE_RETENTION:-7d}
      # These come from your shell, if it has them.
      PONTOON_ARCHIVE_ENCRYPT_TO:
      AWS_ENDPOINT:
      AWS_REGION:
      AWS_ACCESS_KEY_ID:
      AWS_SECRET_ACCESS_KEY:
      AWS_SESSION_TOKEN:
    volumes: ["archive:/backups", "spool:/spool", "secrets:/secrets:ro"]
    healthcheck: { disable: true }

volumes:
  secrets:
  data-1:
  data-2:
  data-3:
  journal:
  archive:
  spool:
