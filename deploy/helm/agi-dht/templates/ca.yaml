{{- if not .Values.certs }}
{{- $name := printf "%s-ca" .Release.Name }}
{{- $existing := lookup "v1" "Secret" .Release.Namespace $name }}
# The cluster's certificate authority. It is generated once, and an upgrade keeps it.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {app.kubernetes.io/name: {{ .Chart.Name }}, app.kubernetes.io/instance: {{ .Release.Name }}}
{{- if $existing }}
data: {{ toJson $existing.data }}
{{- else }}
{{- $ca := genCA (printf "agi-dht %s" .Release.Name) 7300 }}
data:
  ca.key: {{ print $ca.Key $ca.Cert | b64enc }}
  ca.crt: {{ b64enc $ca.Cert }}
{{- end }}
{{- end }}
