# Three nodes with TLS and a password, for clients in the same Compose network. In this directory:
#
#   export CORACLE_REQUIREPASS=...
#   docker compose up --detach
#   docker compose exec node1 coraclectl status
#   docker compose cp node1:/certs/operator/ca.crt .    # for clients, as in redis-cli -c --tls --cacert ca.crt
#
# The live page is at http://localhost:9101. The volume `certs` has keys with full access, so mount it in no client.
# The certificates last for two years. To replace them: docker compose down && docker volume rm coracle_certs
name: coracle

x-container: &container
  build: { context: ../../.., dockerfile: tools/packaging/container/Containerfile }
  # Without the profile a node does without io_uring: as safe, and slower.
  security_opt: [seccomp=./seccomp.json, no-new-privileges]
  cap_drop: [ALL]
  read_only: true

x-node: &node
  <<: *container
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
    # For coraclectl.
    CORACLE_TLS_DIR: /certs/operator
  depends_on:
    certs: { condition: service_completed_successfully }
  # The node derives its own memory limit from this one. Without it, each would count on the whole host.
  mem_limit: 1g
  restart: unless-stopped

# A node gets its own certificate and the operator's, but not the keys of the authorities.
x-certs: &certs { type: volume, source: certs, read_only: true }
x-operator: &operator { <<: *certs, target: /certs/operator, volume: { subpath: operator } }

services:
  # Creates the certificates at the first start.
  certs:
    <<: *container
    entrypoint:
      - sh
      - -ec
      - for node in node1 node2 node3; do test -d /certs/$$node || coraclectl certs /certs --node $$node; done
    volumes: ["certs:/certs"]
    network_mode: none
  node1:
    <<: *node
    command: [--id=1, --tls-dir=/certs/node1]
    volumes:
      - data1:/data
      - { <<: *certs, target: /certs/node1, volume: { subpath: node1 } }
      - *operator
    ports: ["127.0.0.1:9101:9101"]
  node2:
    <<: *node
    command: [--id=2, --tls-dir=/certs/node2]
    volumes:
      - data2:/data
      - { <<: *certs, target: /certs/node2, volume: { subpath: node2 } }
      - *operator
  node3:
    <<: *node
    command: [--id=3, --tls-dir=/certs/node3]
    volumes:
      - data3:/data
      - { <<: *certs, target: /certs/node3, volume: { subpath: node3 } }
      - *operator

volumes: { certs: {}, data1: {}, data2: {}, data3: {} }
