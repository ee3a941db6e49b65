# An example to copy: three members with encryption, and Kong nodes that you can scale.
#
#   docker compose up --build -d                        # three nodes with the stand-in for Kong
#   docker compose run --rm kctl plugin install sandbox/sample --group stand-in
#   docker compose up -d --scale stand-in=5
#   docker compose --profile kong up -d                 # also two nodes with Kong's own image and Postgres, in the group kong
#
# The service `setup` creates all secrets, in volumes. deploy/Dockerfile explains BUILDER, BASE and BINARY.

# Only m1 builds the image, because several builds of one tag at the same time collide.
x-image: &image
  image: kctl:local
  pull_policy: never

x-after-setup: &after-setup
  setup: {condition: service_completed_successfully}

# Compose stops services in the reverse order, so the nodes can still say goodbye.
x-after-members: &after-members
  m1: {condition: service_started}
  m2: {condition: service_started}
  m3: {condition: service_started}

x-joining-member: &joining-member
  <<: *image
  entrypoint: [sh, -c, 'KCTL_JOIN_TOKEN=$$(cat /var/lib/kctl/join-token) exec kctl control-plane --config /etc/kctl/member.toml']
  depends_on: *after-setup
  restart: unless-stopped

x-node-variables: &node-variables
  KCTL_SERVER: https://m1:7101,https://m2:7101,https://m3:7101
  KONG_DATABASE: postgres
  KONG_ADMIN_LISTEN: 0.0.0.0:8001
  KONG_NGINX_WORKER_PROCESSES: "2"
  KONG_ANONYMOUS_REPORTS: "off"
  KONG_PROXY_ERROR_LOG: /dev/stderr

# Docker chooses the ports: `docker compose port kong 8000`. The Admin API has no password, so do not publish it any wider.
x-node-ports: &node-ports ["127.0.0.1::8000", "127.0.0.1::8001"]

# Kong's image is unchanged: kctl comes from a volume, and runs Kong's entrypoint.
x-kong: &kong
  image: ${KONG_IMAGE:-kong:3.9.1}
  profiles: [kong]
  entrypoint: [/kctl/kctl, node-agent, run, --, /docker-entrypoint.sh]
  volumes: ["gateways:/kctl:ro"]
  environment:
    <<: *node-variables
    KCTL_GROUP: kong
    KCTL_JOIN_TOKEN_FILE: /kctl/kong.token
    KONG_PG_HOST: postgres
    KONG_PG_PASSWORD_FILE: /kctl/postgres-password

services:
  m1:
    image: kctl:local
    build:
      context: .
      dockerfile: deploy/Dockerfile
      args: [BUILDER, BASE, BINARY]
    command: [control-plane, --config, /etc/kctl/member.toml]
    # kctl, and the dashboard at https://127.0.0.1:7102.
    ports: ["127.0.0.1:${GRPC_PORT-7101}:7101", "127.0.0.1:${HTTP_PORT-7102}:7102"]
    volumes: ["./deploy/compose/m1.toml:/etc/kctl/member.toml:ro", "m1:/var/lib/kctl"]
    restart: unless-stopped
  m2:
    <<: *joining-member
    volumes: ["./deploy/compose/m2.toml:/etc/kctl/member.toml:ro", "m2:/var/lib/kctl"]
  m3:
    <<: *joining-member
    volumes: ["./deploy/compose/m3.toml:/etc/kctl/member.toml:ro", "m3:/var/lib/kctl"]

  setup:
    <<: *image
    entrypoint: [sh, /setup]
    # New volumes belong to root.
    user: "0"
    volumes:
      - ./deploy/compose/setup:/setup:ro
      - administrator:/var/lib/kctl
      - m1:/m1:ro
      - m2:/m2
      - m3:/m3
      - gateways:/kctl
      - datastore:/datastore
    depends_on: [m1]

  # The command line, logged in as the administrator. It sees the files of this directory.
  kctl:
    <<: *image
    profiles: [cli]
    environment:
      KCTL_SERVER: https://m1:7101,https://m2:7101,https://m3:7101
    working_dir: /work
    volumes: [".:/work:ro", "administrator:/var/lib/kctl"]

  stand-in:
    <<: *image
    entrypoint: [kctl, node-agent, run, --]
    command: [/opt/stand-in/kong, start]
    environment:
      <<: *node-variables
      KCTL_GROUP: stand-in
      KCTL_JOIN_TOKEN_FILE: /kctl/stand-in.token
      KONG_NGINX_DAEMON: "off"
      KONG_PREFIX: /tmp/kong
      # The stand-in's database is a directory that its nodes share.
      KONG_PG_HOST: /datastore
    volumes: ["gateways:/kctl:ro", "datastore:/datastore"]
    ports: *node-ports
    stop_signal: SIGQUIT
    depends_on: *after-members
    deploy: {replicas: 3}
    restart: unless-stopped

  kong:
    <<: *kong
    command: [kong, docker-start]
    ports: *node-ports
    depends_on:
      <<: *after-members
      migrations: {condition: service_completed_successfully}
    deploy: {replicas: 2}
    restart: unless-stopped

  # It gets the group's plugins, but is no node.
  migrations:
    <<: *kong
    command: [kong, migrations, bootstrap]
    depends_on:
      <<: *after-members
      postgres: {condition: service_healthy}

  postgres:
    image: ${POSTGRES_IMAGE:-postgres:15}
    profiles: [kong]
    environment:
      POSTGRES_USER: kong
      POSTGRES_PASSWORD_FILE: /kctl/postgres-password
    volumes: ["gateways:/kctl:ro", "postgres:/var/lib/postgresql/data"]
    healthcheck:
      test: [CMD, pg_isready, --host, 127.0.0.1, --username, kong]
      interval: 2s
      retries: 60
    depends_on: *after-setup
    restart: unless-stopped

volumes:
  m1:
  m2:
  m3:
  administrator:
  # kctl's executable, the nodes' join tokens and the password of Postgres.
  gateways:
  datastore:
  postgres:
