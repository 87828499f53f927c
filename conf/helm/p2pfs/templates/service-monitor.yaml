{{- if (.Values.serviceMonitor).enabled }}
{{- $name := include "p2pfs.name" . }}
{{- $monitor := .Values.serviceMonitor }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  labels: {{- mergeOverwrite (include "p2pfs.labels" . | fromYaml) ($monitor.labels | default dict) | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "p2pfs.selector" . | nindent 6 }}
      app.kubernetes.io/component: console
  endpoints:
    - port: console
      scheme: {{ include "p2pfs.scheme" . }}
      interval: {{ $monitor.interval | default "30s" }}
      relabelings:
        - {action: replace, targetLabel: job, replacement: {{ $monitor.job | default "p2pfs" | quote }}}
        # A pod keeps its name, but not its address.
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
      authorization:
        credentials:
          name: {{ required "serviceMonitor.tokenSecret must name a Secret with a token from `p2pfs-cli token --role=read`" $monitor.tokenSecret | quote }}
          key: token
      {{- if $monitor.tlsConfig }}
      tlsConfig: {{- toYaml $monitor.tlsConfig | nindent 8 }}
      {{- else if (.Values.tls).secretName }}
      tlsConfig:
        serverName: {{ $name }}.{{ .Release.Namespace }}.svc
        ca:
          secret: {name: {{ quote .Values.tls.secretName }}, key: ca.crt}
      {{- end }}
{{- end }}
