# Three nodes, for clients in the same Compose network. In this directory:
#
#   export CORACLE_REQUIREPASS=...
#   docker compose up --detach
#   docker compose exec node1 coraclectl status
#
# The live page is at http://localhost:9101. The peer and admin ports are open to that network;
# docs/security.md shows how to close them.
name: coracle

x-node: &node
  build: { context: ../../.., dockerfile: tools/packaging/container/Containerfile }
  entrypoint:
    - coracle
    - serve
    - --data-dir=/data/node
    - --member=1=node1:7001,node1:8001
    - --member=2=node2:7001,node2:8001
    - --member=3=node3:7001,node3:8001
    - --listen=0.0.0.0
    - --admin=0.0.0.0:9001
    - --metrics=0.0.0.0:9101
    - --spread-leaders
  environment:
    CORACLE_REQUIREPASS: ${CORACLE_REQUIREPASS:?choose a password}
  # Without the profile a node does without io_uring: as safe, and slower.
  security_opt: [seccomp=./seccomp.json, no-new-privileges]
  cap_drop: [ALL]
  read_only: true
  restart: unless-stopped

services:
  node1:
    <<: *node
    command: [--id=1]
    volumes: ["data1:/data"]
    ports: ["127.0.0.1:9101:9101"]
  node2:
    <<: *node
    command: [--id=2]
    volumes: ["data2:/data"]
  node3:
    <<: *node
    command: [--id=3]
    volumes: ["data3:/data"]

volumes: { data1: {}, data2: {}, data3: {} }
