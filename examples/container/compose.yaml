# One site's node under Podman. See docs/guides/operations/containers.md, which also gives the settings for Docker.
services:
  node:
    image: ${SWARMP2P_IMAGE:-swarmp2p}
    # Use "serve" instead to also take part in a consortium's studies.
    command: ["run"]
    # The node resumes after any crash. It exits with code 0 when the swarm has finished.
    restart: on-failure
    stop_grace_period: 30s
    volumes:
      # The key, the project folder and the privacy ledgers. The directory must belong to user 1000.
      - ./site:/site
      - ./data:/data:ro
    # Only a founder or a relaying site needs an open port.
    ports:
      - "${SWARMP2P_PORT:-4001}:4001"
    read_only: true
    tmpfs:
      - /tmp:mode=1777
    cap_drop:
      - ALL
    security_opt:
      - no-new-privileges
      # The sandbox mounts its own /proc, which Linux allows only if the container's /proc has no masked paths.
      - unmask=/proc/*
