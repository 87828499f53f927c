# Values that turn on every feature of the chart.
buckets: [photos]
apply:
  config: |
    # Text stays text: {{ .Release.Name }} $(HOME) "ü" \n
    [bucket backups]
    versioning = on
    quota = 500GiB

    [key restic]
    role = store
    buckets = backups
    secret_file = /secrets/s3-keys/restic
  secrets: [s3-keys]
tls: {secretName: certificate}
ingress:
  s3: {hosts: [s3.example.org, "*.s3.example.org"], className: public, tlsSecretName: public}
  console: {hosts: [console.example.org], annotations: {example.org/private: "true"}}
serviceMonitor: {enabled: true, labels: {release: monitoring}, tokenSecret: metrics}
website: {enabled: true}
podAnnotations: {example.org/team: storage}
env: {P2PFS_S3_WEBHOOKS: "audit http://localhost:8080/ token_file=/audit/token"}
extraVolumes:
  - {name: audit, secret: {secretName: audit, defaultMode: 0440}}
extraVolumeMounts:
  - {name: audit, mountPath: /audit}
