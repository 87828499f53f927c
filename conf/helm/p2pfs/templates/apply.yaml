{{- with (.Values.apply).config }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "p2pfs.name" $ }}-apply
  labels: {{- include "p2pfs.labels" $ | nindent 4 }}
data:
  apply.ini: {{ quote . }}
{{- end }}
