{{/* Short enough for the suffixes of pods, their revision labels and the headless service. */}}
{{- define "p2pfs.name" -}}
{{- ternary .Release.Name (printf "%s-p2pfs" .Release.Name) (contains "p2pfs" .Release.Name) | replace "." "-" | trunc 52 | trimSuffix "-" -}}
{{- end }}

{{- define "p2pfs.secret" -}}
{{- .Values.existingSecret | default (include "p2pfs.name" .) -}}
{{- end }}

{{- define "p2pfs.selector" -}}
app.kubernetes.io/name: p2pfs
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "p2pfs.labels" -}}
{{ include "p2pfs.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{/* `helm upgrade --reuse-values` ignores new defaults, so sections may be missing: hence (.Values.tls).secretName. */}}
{{- define "p2pfs.scheme" -}}
{{- if or (.Values.tls).secretName (.Values.env).P2PFS_GATEWAY_TLS_CERT }}https{{ else }}http{{ end -}}
{{- end }}

{{/* What the containers of a pod have in common. The mounts come last, so that a container can add its own. */}}
{{- define "p2pfs.container" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext: {{- toYaml .Values.securityContext | nindent 2 }}
resources: {{- toYaml .Values.resources | nindent 2 }}
volumeMounts:
  - {name: data, mountPath: /data}
  - {name: keys, mountPath: /keys}
  - {name: tmp, mountPath: /tmp}
{{- end }}
