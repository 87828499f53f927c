{{- $name := include "p2pfs.name" . }}
{{- $domain := printf "%s-nodes.%s.svc" $name .Release.Namespace }}
{{- $count := int .Values.replicaCount }}
{{- if eq $count 2 }}{{ fail "replicaCount must be 1, or 3 and more: with two nodes, every restart stops all buckets" }}{{ end }}
{{- $env := dict "P2PFS_NODE_NAME" "$(POD_NAME)" "P2PFS_NODE_ADVERTISE" (printf "$(POD_NAME).%s:4801" $domain) }}
{{- $_ := set $env "P2PFS_S3_BUCKETS" (join "," .Values.buckets) }}
{{- $_ := set $env "P2PFS_S3_MASTER_KEY_FILE" "/keys/master-keys" }}
{{- /* [::] is IPv6 and IPv4, whichever the pod has. */}}
{{- $_ := merge $env (dict "P2PFS_NODE_LISTEN" "[::]:4801" "P2PFS_GATEWAY_LISTEN" "[::]:4880" "P2PFS_S3_LISTEN" "[::]:4881") }}
{{- $scheme := include "p2pfs.scheme" . | upper }}
{{- $annotations := deepCopy (.Values.podAnnotations | default dict) }}
{{- $volumes := .Values.extraVolumes | default list }}
{{- $mounts := .Values.extraVolumeMounts | default list }}
{{- with (.Values.tls).secretName }}
  {{- $_ := merge $env (dict "P2PFS_GATEWAY_TLS_CERT" "/tls/tls.crt" "P2PFS_GATEWAY_TLS_KEY" "/tls/tls.key") }}
  {{- $volumes = append $volumes (dict "name" "tls" "secret" (dict "secretName" . "defaultMode" 0440)) }}
  {{- $mounts = append $mounts (dict "name" "tls" "mountPath" "/tls" "readOnly" true) }}
{{- end }}
{{- with (.Values.apply).config }}
  {{- $_ := set $env "P2PFS_S3_APPLY" "/apply/apply.ini" }}
  {{- $_ := set $annotations "checksum/apply" (sha256sum .) }}
  {{- $volumes = append $volumes (dict "name" "apply" "configMap" (dict "name" (printf "%s-apply" $name))) }}
  {{- $mounts = append $mounts (dict "name" "apply" "mountPath" "/apply" "readOnly" true) }}
{{- end }}
{{- range $number, $secret := (.Values.apply).secrets }}
  {{- $volume := printf "secret-%d" $number }}
  {{- $volumes = append $volumes (dict "name" $volume "secret" (dict "secretName" $secret "defaultMode" 0440)) }}
  {{- $mounts = append $mounts (dict "name" $volume "mountPath" (printf "/secrets/%s" $secret) "readOnly" true) }}
{{- end }}
{{- $domains := list }}
{{- range ((.Values.ingress).s3).hosts }}
  {{- if hasPrefix "*." . }}{{ $domains = append $domains (trimPrefix "*." .) }}{{ end }}
{{- end }}
{{- with $domains }}{{ $_ := set $env "P2PFS_S3_DOMAINS" (join " " .) }}{{ end }}
{{- if .Values.accessLog }}{{ $_ := set $env "P2PFS_LOG_ACCESS" "-" }}{{ end }}
{{- if .Values.website.enabled }}
  {{- $_ := set $env "P2PFS_S3_WEBSITE_LISTEN" "[::]:4882" }}
  {{- $_ := set $env "P2PFS_S3_WEBSITE_DOMAINS" (join " " .Values.website.domains) }}
{{- end }}
{{- if gt $count 1 }}
  {{- /* Three seeds and a majority suffice, and change less often than the count, which would restart every pod. */}}
  {{- $seeds := list }}
  {{- range until 3 }}{{ $seeds = append $seeds (printf "%s-%d.%s:4801" $name . $domain) }}{{ end }}
  {{- $_ := set $env "P2PFS_CLUSTER_SEEDS" (join "," $seeds) }}
  {{- $_ := set $env "P2PFS_CLUSTER_BOOTSTRAP_EXPECT" (max 3 (add1 (div $count 2)) | toString) }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "p2pfs.labels" . | nindent 4 }}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ $count }}
  # No node is ready without a majority, so they cannot start in turn. Updates still replace one at a time.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector:
    matchLabels: {{- include "p2pfs.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "p2pfs.labels" . | nindent 8 }}
      annotations: {{- toYaml $annotations | nindent 8 }}
    spec:
      automountServiceAccountToken: false
      # A service named p2pfs-node or p2pfs-s3 would set variables that look like options.
      enableServiceLinks: false
      terminationGracePeriodSeconds: 40
      securityContext: {{- toYaml .Values.podSecurityContext | nindent 8 }}
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets:
        {{- range . }}
        - name: {{ quote . }}
        {{- end }}
      {{- end }}
      nodeSelector: {{- toYaml .Values.nodeSelector | nindent 8 }}
      tolerations: {{- toYaml .Values.tolerations | nindent 8 }}
      affinity:
        podAntiAffinity:
          {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (include "p2pfs.selector" . | fromYaml)) }}
          {{- if eq .Values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution: [{{ toJson $term }}]
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution: [{weight: 100, podAffinityTerm: {{ toJson $term }}}]
          {{- end }}
      initContainers:
        # To apply fsGroup, a storage driver may open every file to the group. A node refuses such private keys.
        - name: private-files
          {{- include "p2pfs.container" . | nindent 10 }}
          args:
            - sh
            - -c
            - find /data /keys -maxdepth 2 ! -readable -prune -o -type f -uid "`id -u`" -perm /077 -exec chmod go= {} +
      containers:
        - name: p2pfs
          {{- include "p2pfs.container" . | nindent 10 }}
            {{- with $mounts }}{{ toYaml . | nindent 12 }}{{ end }}
          args: [p2pfs-node, s3, --data=/data]
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            {{- range $variable, $key := dict "P2PFS_CLUSTER_SECRET" "clusterSecret" "P2PFS_S3_ACCESS_KEY" "accessKey" "P2PFS_S3_SECRET_KEY" "secretKey" }}
            - name: {{ $variable }}
              valueFrom: {secretKeyRef: {name: {{ include "p2pfs.secret" $ | quote }}, key: {{ $key }}}}
            {{- end }}
            {{- range $variable, $value := mergeOverwrite $env .Values.env }}
            - name: {{ quote $variable }}
              value: {{ quote $value }}
            {{- end }}
          ports:
            - {name: node, containerPort: 4801}
            - {name: console, containerPort: 4880}
            - {name: s3, containerPort: 4881}
            {{- if .Values.website.enabled }}
            - {name: website, containerPort: 4882}
            {{- end }}
          # Startup and liveness depend on this node alone, so a lost majority or an old certificate restarts nothing.
          startupProbe:
            httpGet: {scheme: {{ $scheme }}, path: "/readyz?exclude=listeners", port: console}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 360
          livenessProbe:
            httpGet: {scheme: {{ $scheme }}, path: "/readyz?exclude=listeners", port: console}
            periodSeconds: 20
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {scheme: {{ $scheme }}, path: /minio/health/cluster/read, port: s3}
            periodSeconds: 5
            timeoutSeconds: 5
          lifecycle:
            # The service needs a moment to stop sending requests here.
            preStop: {exec: {command: [sleep, "5"]}}
      volumes:
        - {name: tmp, emptyDir: {}}
        {{- with $volumes }}{{ toYaml . | nindent 8 }}{{ end }}
  volumeClaimTemplates:
    {{- range $volume, $claim := .Values.persistence }}
    - metadata:
        name: {{ $volume }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $claim.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources: {requests: {storage: {{ quote $claim.size }}}}
    {{- end }}
