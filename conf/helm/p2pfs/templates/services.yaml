{{- $protocol := ternary ", appProtocol: https" "" (eq (include "p2pfs.scheme" .) "https") -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ include "p2pfs.name" . }}
  labels: {{- include "p2pfs.labels" . | nindent 4 }}
  annotations: {{- toYaml .Values.service.annotations | nindent 4 }}
spec:
  type: {{ .Values.service.type }}
  selector: {{- include "p2pfs.selector" . | nindent 4 }}
  ports:
    - {name: s3, port: {{ .Values.service.s3Port }}, targetPort: s3{{ $protocol }}}
    - {name: console, port: {{ .Values.service.consolePort }}, targetPort: console{{ $protocol }}}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "p2pfs.name" . }}-console
  labels: {{- include "p2pfs.labels" . | nindent 4 }}
    app.kubernetes.io/component: console
spec:
  # No pod is ready without a majority, which is when the console and the metrics are needed most.
  publishNotReadyAddresses: true
  selector: {{- include "p2pfs.selector" . | nindent 4 }}
  ports:
    - {name: console, port: {{ .Values.service.consolePort }}, targetPort: console{{ $protocol }}}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "p2pfs.name" . }}-nodes
  labels: {{- include "p2pfs.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # A node becomes ready only after it has found the others by these names.
  publishNotReadyAddresses: true
  selector: {{- include "p2pfs.selector" . | nindent 4 }}
  ports:
    - {name: node, port: 4801, targetPort: node}
{{- if .Values.website.enabled }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "p2pfs.name" . }}-website
  labels: {{- include "p2pfs.labels" . | nindent 4 }}
spec:
  selector: {{- include "p2pfs.selector" . | nindent 4 }}
  ports:
    - {name: website, port: {{ .Values.website.port }}, targetPort: website{{ $protocol }}}
{{- end }}
