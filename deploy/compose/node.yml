# One node of a cluster that has one container on each machine: docs/operating/docker-machines.md.
#
# The node's folder from `raftq setup create` is in /etc/raftq, and its data in /var/lib/raftq. Both belong to the
# image's user, 7700. They are folders of the machine, so no Docker command deletes them.

services:
  node:
    image: ${RAFTQ_IMAGE:?name the image in the file .env}
    # No image of raftq is published, so a registry's image of that name would be a stranger's.
    pull_policy: never
    # The node listens on the ports of its raftq.toml, behind the machine's firewall. Published ports would bypass it.
    network_mode: host
    environment:
      RAFTQ_CONFIG: /etc/raftq/raftq.toml
      # The image's own values would override raftq.toml.
      RAFTQ_API_LISTEN: ""
      RAFTQ_PEER_LISTEN: ""
      # After a reboot, Docker may start the node before the machine has its address.
      RAFTQ_WAIT_FOR_ADDRESS: "true"
      # Do not restart a node whose fault only a person can fix. The container is then unhealthy.
      STAY_DOWN: "true"
    volumes:
      - /var/lib/raftq:/data
      # The whole folder is mounted, so that the node sees a certificate or secret that is replaced.
      - /etc/raftq:/etc/raftq:ro
      # The node records its cluster here, so that it never creates a second one after it has lost its data.
      - /etc/raftq/bootstrap-record:/etc/raftq/bootstrap-record
    restart: unless-stopped
    # Longer than stop_seconds_max, in which the node completes its requests and transfers leadership.
    stop_grace_period: 20s
    mem_limit: ${RAFTQ_MEMORY:-2g}
    # Unlike Docker's default, this driver rotates the log.
    logging: {driver: local}
    read_only: true
    tmpfs: [/tmp]
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
