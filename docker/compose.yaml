# Three nodes in front of three backends, on one network where `mesh` resolves to all nodes.
#
#   openssl rand -base64 32 > docker/meshlb.secret     # as `meshlb keygen` makes one
#   docker compose -f docker/compose.yaml up --build
#   curl -i http://127.0.0.1:8081/      # and 8082, 8083: keep the cookie, reach the same backend
#   docker compose -f docker/compose.yaml kill lb-2
#   docker compose -f docker/compose.yaml exec lb-1 meshlb members
#
# This needs Compose 2.23.1 or newer, for the inline configurations of the backends below. The
# secret is a file, which user 7946 has to be able to read: a container whose file system is
# read-only gets no secret from the environment.

x-node: &node
  build:
    context: ..
    dockerfile: docker/Dockerfile
  image: meshlb
  restart: unless-stopped
  init: true # Reaps processes that `docker compose exec` may leave behind.
  stop_grace_period: 15s
  read_only: true
  tmpfs:
    - /run/meshlb:uid=7946,gid=7946
    - /tmp
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  secrets: [meshlb]
  configs:
    - source: node
      target: /etc/meshlb/node.toml

x-app: &app
  image: nginx:1.26-alpine
  restart: unless-stopped

services:
  lb-1:
    <<: *node
    hostname: lb-1
    ports: ["127.0.0.1:8081:8080"]
    volumes: ["lb-1:/var/lib/meshlb"]
    networks:
      mesh: { ipv4_address: 10.79.46.1, aliases: [mesh] }

  lb-2:
    <<: *node
    hostname: lb-2
    ports: ["127.0.0.1:8082:8080"]
    volumes: ["lb-2:/var/lib/meshlb"]
    networks:
      mesh: { ipv4_address: 10.79.46.2, aliases: [mesh] }

  lb-3:
    <<: *node
    hostname: lb-3
    ports: ["127.0.0.1:8083:8080"]
    volumes: ["lb-3:/var/lib/meshlb"]
    networks:
      mesh: { ipv4_address: 10.79.46.3, aliases: [mesh] }

  app-1:
    <<: *app
    configs: [{ source: app-1, target: /etc/nginx/conf.d/default.conf }]
    networks:
      mesh: { ipv4_address: 10.79.46.11 }

  app-2:
    <<: *app
    configs: [{ source: app-2, target: /etc/nginx/conf.d/default.conf }]
    networks:
      mesh: { ipv4_address: 10.79.46.12 }

  app-3:
    <<: *app
    configs: [{ source: app-3, target: /etc/nginx/conf.d/default.conf }]
    networks:
      mesh: { ipv4_address: 10.79.46.13 }

networks:
  mesh:
    ipam:
      config:
        - subnet: 10.79.46.0/24
          gateway: 10.79.46.254

volumes:
  lb-1:
  lb-2:
  lb-3:

secrets:
  meshlb:
    file: meshlb.secret

configs:
  node:
    file: node.toml
  app-1:
    content: 'server { listen 9000; location / { return 200 "app-1\n"; } }'
  app-2:
    content: 'server { listen 9000; location / { return 200 "app-2\n"; } }'
  app-3:
    content: 'server { listen 9000; location / { return 200 "app-3\n"; } }'
