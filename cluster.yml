# Three nodes of raftq, their data kept in volumes: docker compose -f cluster.yml up
#
# Print the first token, which has every right:  docker compose -f cluster.yml exec -T n1 cat /cluster/token
# Each node has its own port, the same in the Docker network and on 127.0.0.1 of this machine, and so two URLs:
# http://n1:7701 and http://127.0.0.1:7701. A client learns the other nodes' URLs in the form that it used first.
# More nodes, upgrades, backups and the settings in .env: docs/operating/docker.md.

x-node: &node
  image: ${RAFTQ_IMAGE:-raftq}
  pull_policy: never
  depends_on:
    secrets: {condition: service_completed_successfully}
  restart: unless-stopped
  stop_grace_period: 20s
  mem_limit: ${RAFTQ_MEMORY:-2g}
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-environment: &environment
  RAFTQ_CLUSTER_ID: ${RAFTQ_CLUSTER_ID:-raftq}
  RAFTQ_MEMBERS: n1=n1:8701,n2=n2:8701,n3=n3:8701
  RAFTQ_PEER_SECRET_FILE: /cluster/secret
  RAFTQ_FIRST_TOKEN_FILE: /cluster/first-token.json
  RAFTQ_TOKENS: "true"
  # Two emptied volumes must not form a second cluster while the third node is stopped.
  RAFTQ_BOOTSTRAP_NEEDS_ALL: "true"
  # Set to true to start a node with an empty volume in a cluster that exists.
  RAFTQ_JOIN: "${RAFTQ_JOIN:-false}"
  # Do not restart a node whose fault only a person can fix: docs/operating/docker.md#run-a-cluster-in-docker.
  STAY_DOWN: "true"

services:
  # Writes the peer secret, the first token and the lifetime of the archive once, and ends.
  secrets:
    build:
      context: .
      args: {BASE_IMAGE: "${BASE_IMAGE:-python:3.15-slim}"}
    image: ${RAFTQ_IMAGE:-raftq}
    pull_policy: never
    network_mode: none
    volumes: ["cluster:/cluster"]
    working_dir: /cluster
    healthcheck: {disable: true}
    entrypoint:
      - sh
      - -ceu
      - |
        umask 077
        test -e secret || echo 1d > archive-seconds
        test -e secret || raftq secret new secret
        test -e token || { rm -f first-token.json; raftq tokens first first-token.json > token.new; mv token.new token; }

  # The raftq command, with the first token: docker compose -f cluster.yml run --rm cli cluster
  cli:
    profiles: [cli]
    image: ${RAFTQ_IMAGE:-raftq}
    pull_policy: never
    environment:
      RAFTQ_URL: http://n1:7701,http://n2:7702,http://n3:7703
    volumes: ["cluster:/cluster:ro"]
    healthcheck: {disable: true}
    cap_drop: [ALL]
    entrypoint:
      - sh
      - -c
      - umask 077; RAFTQ_TOKEN=$${RAFTQ_TOKEN:-$$(cat /cluster/token)} exec raftq-entrypoint "$$@"
      - raftq

  n1:
    <<: *node
    environment:
      <<: *environment
      RAFTQ_NODE_ID: n1
      RAFTQ_API_LISTEN: "[::]:7701"
      RAFTQ_API_URL: http://n1:7701,http://127.0.0.1:7701
    ports: ["127.0.0.1:7701:7701"]
    volumes: ["${N1_DATA:-n1}:/data", "cluster:/cluster:ro"]

  n2:
    <<: *node
    environment:
      <<: *environment
      RAFTQ_NODE_ID: n2
      RAFTQ_API_LISTEN: "[::]:7702"
      RAFTQ_API_URL: http://n2:7702,http://127.0.0.1:7702
    ports: ["127.0.0.1:7702:7702"]
    volumes: ["${N2_DATA:-n2}:/data", "cluster:/cluster:ro"]

  n3:
    <<: *node
    environment:
      <<: *environment
      RAFTQ_NODE_ID: n3
      RAFTQ_API_LISTEN: "[::]:7703"
      RAFTQ_API_URL: http://n3:7703,http://127.0.0.1:7703
    ports: ["127.0.0.1:7703:7703"]
    volumes: ["${N3_DATA:-n3}:/data", "cluster:/cluster:ro"]

  # Nodes to add to a running cluster: docs/operating/docker.md#run-a-cluster-in-docker.
  n4:
    <<: *node
    profiles: [five]
    environment:
      <<: *environment
      RAFTQ_NODE_ID: n4
      RAFTQ_JOIN: "true"
      RAFTQ_PEER_ADDRESS: n4:8701
      RAFTQ_API_LISTEN: "[::]:7704"
      RAFTQ_API_URL: http://n4:7704,http://127.0.0.1:7704
    ports: ["127.0.0.1:7704:7704"]
    volumes: ["${N4_DATA:-n4}:/data", "cluster:/cluster:ro"]

  n5:
    <<: *node
    profiles: [five]
    environment:
      <<: *environment
      RAFTQ_NODE_ID: n5
      RAFTQ_JOIN: "true"
      RAFTQ_PEER_ADDRESS: n5:8701
      RAFTQ_API_LISTEN: "[::]:7705"
      RAFTQ_API_URL: http://n5:7705,http://127.0.0.1:7705
    ports: ["127.0.0.1:7705:7705"]
    volumes: ["${N5_DATA:-n5}:/data", "cluster:/cluster:ro"]

volumes: {cluster: , n1: , n2: , n3: , n4: , n5: }
