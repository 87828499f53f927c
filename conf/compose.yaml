# One node (docs/CONTAINERS.md). P2PFS_S3_ACCESS_KEY and P2PFS_S3_SECRET_KEY come from the environment or an env file.
name: p2pfs

services:
  p2pfs:
    image: ${P2PFS_IMAGE:-localhost/p2pfs:0.11.0}
    hostname: p2pfs
    command: [p2pfs-node, s3, --data=/data]
    environment:
      P2PFS_S3_ACCESS_KEY: ${P2PFS_S3_ACCESS_KEY:?choose an access key}
      P2PFS_S3_SECRET_KEY: ${P2PFS_S3_SECRET_KEY:?choose its secret key}
      P2PFS_S3_BUCKETS: ${P2PFS_S3_BUCKETS:-}
      P2PFS_S3_MASTER_KEY_FILE: /keys/master-keys
      # P2PFS_LOG_ACCESS: "-"  # a line for each request
      # P2PFS_S3_WEBSITE_LISTEN: 0.0.0.0:4882  # static websites; publish that port too
    ports:  # plain HTTP, so for this machine only
      - 127.0.0.1:4881:4881  # S3
      - 127.0.0.1:4880:4880  # console and metrics
    volumes:
      - data:/data
      - keys:/keys  # master keys: put this volume on another disk, and back it up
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

volumes:
  data:
  keys:
