{{- $name := include "p2pfs.name" . }}
{{- $services := dict "s3" $name "console" (printf "%s-console" $name) }}
{{- range $port, $ingress := .Values.ingress }}
{{- if $ingress.hosts }}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ $name }}-{{ $port }}
  labels: {{- include "p2pfs.labels" $ | nindent 4 }}
  annotations: {{- toYaml ($ingress.annotations | default dict) | nindent 4 }}
spec:
  {{- with $ingress.className }}
  ingressClassName: {{ quote . }}
  {{- end }}
  {{- with $ingress.tlsSecretName }}
  tls:
    - secretName: {{ quote . }}
      hosts: {{ toJson $ingress.hosts }}
  {{- end }}
  rules:
    {{- range $ingress.hosts }}
    - host: {{ quote . }}
      http:
        paths:
          - path: /
            pathType: Prefix
            backend:
              service:
                name: {{ get $services $port }}
                port: {name: {{ $port }}}
    {{- end }}
{{- end }}
{{- end }}
