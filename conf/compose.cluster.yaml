# Three nodes on one machine (docs/CONTAINERS.md). P2PFS_CLUSTER_SECRET, P2PFS_S3_ACCESS_KEY and P2PFS_S3_SECRET_KEY come
# from the environment or an env file.
name: p2pfs-cluster

x-environment: &environment
  P2PFS_CLUSTER_SECRET: ${P2PFS_CLUSTER_SECRET:?p2pfs-node --new-secret makes one}
  P2PFS_CLUSTER_SEEDS: node1:4801,node2:4801,node3:4801
  P2PFS_CLUSTER_BOOTSTRAP_EXPECT: "3"
  P2PFS_S3_ACCESS_KEY: ${P2PFS_S3_ACCESS_KEY:?choose an access key}
  P2PFS_S3_SECRET_KEY: ${P2PFS_S3_SECRET_KEY:?choose its secret key}
  P2PFS_S3_BUCKETS: ${P2PFS_S3_BUCKETS:-}
  P2PFS_S3_MASTER_KEY_FILE: /keys/master-keys
  # P2PFS_LOG_ACCESS: "-"  # a line for each request
  # P2PFS_S3_WEBSITE_LISTEN: 0.0.0.0:4882  # static websites; publish that port too

x-node: &node
  image: ${P2PFS_IMAGE:-localhost/p2pfs:0.11.0}
  command: [p2pfs-node, s3, --data=/data]
  healthcheck:  # writes succeed, and the access key and buckets exist
    test: [CMD, curl, -fsS, "http://127.0.0.1:4881/minio/health/cluster"]
    interval: 10s
    timeout: 15s
    start_period: 60s
  restart: unless-stopped
  stop_grace_period: 30s
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

# The ports are S3 and the console. They speak plain HTTP, so they are for this machine only.
services:
  node1:
    <<: *node
    hostname: node1
    environment:
      <<: *environment
      P2PFS_NODE_ADVERTISE: node1:4801
    ports: ["127.0.0.1:4881:4881", "127.0.0.1:4880:4880"]
    volumes: ["data1:/data", "keys1:/keys"]
  node2:
    <<: *node
    hostname: node2
    environment:
      <<: *environment
      P2PFS_NODE_ADVERTISE: node2:4801
    ports: ["127.0.0.1:4891:4881", "127.0.0.1:4890:4880"]
    volumes: ["data2:/data", "keys2:/keys"]
  node3:
    <<: *node
    hostname: node3
    environment:
      <<: *environment
      P2PFS_NODE_ADVERTISE: node3:4801
    ports: ["127.0.0.1:4901:4881", "127.0.0.1:4900:4880"]
    volumes: ["data3:/data", "keys3:/keys"]

# The keys volumes hold the master keys: put them on another disk, and back one up.
volumes:
  data1:
  keys1:
  data2:
  keys2:
  data3:
  keys3:
