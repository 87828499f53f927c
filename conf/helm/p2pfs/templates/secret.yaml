{{- if not .Values.existingSecret }}
{{- $name := include "p2pfs.name" . }}
{{- $kept := (lookup "v1" "Secret" .Release.Namespace $name).data | default dict }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "p2pfs.labels" . | nindent 4 }}
  annotations:
    # The volumes outlive the release, and no node starts on them without this secret.
    helm.sh/resource-policy: keep
data:
  clusterSecret: {{ $kept.clusterSecret | default (randAlphaNum 48 | b64enc) | quote }}
  accessKey: {{ $kept.accessKey | default (randAlphaNum 20 | upper | b64enc) | quote }}
  secretKey: {{ $kept.secretKey | default (randAlphaNum 40 | b64enc) | quote }}
{{- end }}
