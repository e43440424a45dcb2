# A worker next to the cluster of cluster.yml: RAFTQ_TOKEN=... docker compose -f compose.yml up -d --scale worker=3
#
# The image `shop` has your program and raftq's package. The network is that of cluster.yml in a folder named raftq.

services:
  worker:
    image: shop
    command: raftq worker tasks:worker --grace 5m
    # At a stop, running jobs have the 5 minutes of --grace to finish, and the worker some more to release the others.
    stop_grace_period: 6m
    # An init process reaps the programs that jobs leave behind, which would otherwise pile up as zombies.
    init: true
    restart: always
    environment:
      RAFTQ_URL: http://n1:7701,http://n2:7702,http://n3:7703
      RAFTQ_TOKEN: ${RAFTQ_TOKEN}
    networks: [raftq_default]

networks:
  raftq_default:
    external: true
