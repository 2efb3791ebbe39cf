# Three members that found a cluster, and replace one that has lost its volume. See docs/HELM.md.
#
#   openssl rand -hex 32 >join-secret
#   docker compose up --detach --wait
name: ringd

x-member: &member
  image: ringd:0.3.0
  command: [ringd]
  environment:
    ETCD_DATA_DIR: /var/lib/ringd/data
    ETCD_RINGD_PEERS: ringd
    ETCD_RINGD_CLUSTER_SIZE: "3"
    ETCD_RINGD_JOIN_SECRET_FILE: /run/secrets/join-secret
  networks:
    default:
      # This name resolves to all members.
      aliases: [ringd]
  secrets: [join-secret]
  healthcheck:
    test: [CMD, etcdctl, endpoint, health]
    interval: 5s
    start_period: 60s
  read_only: true
  restart: unless-stopped

# The host name identifies a member, also after the loss of its volume.
services:
  ringd-1:
    <<: *member
    hostname: ringd-1
    ports: ["127.0.0.1:2379:2379"]
    volumes: ["store-1:/var/lib/ringd"]
  ringd-2:
    <<: *member
    hostname: ringd-2
    ports: ["127.0.0.1:22379:2379"]
    volumes: ["store-2:/var/lib/ringd"]
  ringd-3:
    <<: *member
    hostname: ringd-3
    ports: ["127.0.0.1:32379:2379"]
    volumes: ["store-3:/var/lib/ringd"]

volumes:
  store-1:
  store-2:
  store-3:

secrets:
  join-secret:
    file: join-secret
