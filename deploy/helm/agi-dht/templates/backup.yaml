{{- if .Values.backup.schedule }}
{{- $name := printf "%s-backup" .Release.Name }}
{{- /* Not the nodes' labels, or the Services would route to these pods. */}}
{{- $labels := dict "app.kubernetes.io/name" (printf "%s-backup" .Chart.Name) "app.kubernetes.io/instance" .Release.Name }}
apiVersion: batch/v1
kind: CronJob
metadata: {name: {{ $name }}, labels: {{ toJson $labels }}}
spec:
  schedule: {{ .Values.backup.schedule | quote }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      template:
        metadata: {labels: {{ toJson $labels }}}
        spec:
          restartPolicy: Never
          enableServiceLinks: false
          automountServiceAccountToken: false
          securityContext:
            runAsNonRoot: true
            {{- if not (or .Values.anyUser (.Capabilities.APIVersions.Has "security.openshift.io/v1")) }}
            runAsUser: 7000
            runAsGroup: 7000
            fsGroup: 7000
            {{- end }}
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile: {type: RuntimeDefault}
          imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
          nodeSelector: {{ toJson .Values.nodeSelector }}
          tolerations: {{ toJson .Values.tolerations }}
          containers:
            - name: snapshot
              image: {{ .Values.image }}
              command: [agi-dht, snapshot, --to, /backup/{{ .Release.Name }}, --keep, {{ int .Values.backup.keep | quote }}]
              resources: {{ toJson (.Values.backup.resources | default .Values.resources) }}
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              env:
                - {name: AGI_DHT_CONNECT, value: "{{ .Release.Name }}.{{ .Release.Namespace }}.svc:7000"}
                {{- /* YAML reads an unquoted `off` as false. */}}
                {{- if has (toString (.Values.settings | default dict).DHT_SECURITY_MODE) (list "off" "false") }}
                - {name: AGI_DHT_INSECURE, value: "1"}
                {{- end }}
                {{- if .Values.certs }}
                - {name: AGI_DHT_IDENTITY, value: /etc/agi-dht/identity/identity.pem}
                {{- else }}
                - {name: AGI_DHT_HOME, value: /etc/agi-dht}
                {{- end }}
              volumeMounts:
                - {name: backup, mountPath: /backup}
                - {name: tmp, mountPath: /tmp}
                {{- if .Values.certs }}
                - {name: identity, mountPath: /etc/agi-dht/identity, readOnly: true}
                {{- else }}
                - {name: certs, mountPath: /etc/agi-dht/certs, readOnly: true}
                {{- end }}
          volumes:
            - {name: tmp, emptyDir: {}}
            - name: backup
              persistentVolumeClaim: {claimName: {{ required "backup.claim must name a PersistentVolumeClaim" .Values.backup.claim }}}
            {{- if .Values.certs }}
            - name: identity
              secret: {secretName: {{ required "with certs, backup.identity must name a Secret" .Values.backup.identity }}, defaultMode: 0440}
            {{- else }}
            - {name: certs, secret: {secretName: {{ .Values.ca | default (printf "%s-ca" .Release.Name) }}, defaultMode: 0440}}
            {{- end }}
{{- end }}
