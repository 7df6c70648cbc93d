{{- $name := printf "%s-ca" .Release.Name }}
{{- $namespace := .Release.Namespace }}
{{- $existing := lookup "v1" "Secret" $namespace $name }}
{{- $isNeeded := not (or .Values.certs .Values.ca) }}
{{- if and .Values.certs .Values.ca }}
{{- fail "set either certs or ca, not both" }}
{{- end }}
{{- if and $isNeeded (not $existing) }}
{{- /* A cluster answers with a list, even an empty one. Without a cluster, lookup returns nothing. */}}
{{- if not (lookup "v1" "Secret" $namespace "") }}
{{- $read := printf "kubectl -n %s get secret %s -o jsonpath='{.data}'" $namespace $name }}
{{- $secret := printf `{"apiVersion":"v1","kind":"Secret","metadata":{"name":"%s-own-ca"},"data":%%s}` .Release.Name }}
{{- $copy := printf "printf '%s' \"$(%s)\" | kubectl -n %s create -f -" $secret $read $namespace }}
{{- fail (printf "helm template and Argo CD cannot see the cluster, so each rendering would replace the CA. For a new release, set certs to a Secret of your own with ca.key and ca.crt. If this release runs already, first copy its CA into a Secret of your own, because %s would be pruned, and then set ca=%s-own-ca:\n\n    %s\n" $name .Release.Name $copy) }}
{{- end }}
{{- range dig "spec" "template" "spec" "volumes" list (lookup "apps/v1" "StatefulSet" $namespace .Release.Name) }}
{{- if and (eq .name "certs") .secret }}
{{- fail (printf "the nodes use the CA in the Secret %s, and a new CA would lock out every identity: restore that Secret if it is gone, or else keep it in certs or ca. To start over, uninstall the release first" .secret.secretName) }}
{{- end }}
{{- end }}
{{- end }}
{{- /* Earlier charts did not mark the Secret to be kept, so Helm would delete it if it were left out. */}}
{{- $isOurs := eq (dig "metadata" "annotations" "meta.helm.sh/release-name" "" $existing) .Release.Name }}
{{- if or $isNeeded $isOurs }}
# The cluster's certificate authority. It is generated once, and outlives the release, as the volumes do.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {app.kubernetes.io/name: {{ .Chart.Name }}, app.kubernetes.io/instance: {{ .Release.Name }}}
  annotations: {helm.sh/resource-policy: keep}
{{- if $existing }}
data: {{ toJson $existing.data }}
{{- else }}
{{- $ca := genCA (printf "agi-dht %s" .Release.Name) 7300 }}
data:
  ca.key: {{ print $ca.Key $ca.Cert | b64enc }}
  ca.crt: {{ b64enc $ca.Cert }}
{{- end }}
{{- end }}
