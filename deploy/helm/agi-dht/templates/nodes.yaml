{{- $name := .Release.Name }}
{{- $nodes := printf "%s-nodes" $name }}
{{- $domain := printf "%s.%s.svc" $nodes .Release.Namespace }}
{{- $labels := dict "app.kubernetes.io/name" .Chart.Name "app.kubernetes.io/instance" $name }}
{{- $scheme := ternary "HTTPS" "HTTP" (not (empty .Values.certs)) }}
{{- if lt (int .Values.replicas) (int .Values.seeds) }}
{{- fail (printf "replicas (%v) is below seeds (%v): the seed nodes would wait forever for the missing ones" .Values.replicas .Values.seeds) }}
{{- end }}
{{- $seeds := list }}
{{- range $i := until (int .Values.seeds) }}
{{- $seeds = append $seeds (printf "%s-%d.%s:7000" $name $i $domain) }}
{{- end }}
{{- /* For the certificates: every form in which a client can name a Service or a pod, and the user's own names. */}}
{{- $settings := .Values.settings | default dict }}
{{- $hosts := list }}
{{- range $host := list $name $nodes (printf "$(DHT_NODE_ID).%s" $nodes) }}
{{- $full := printf "%s.%s" $host $.Release.Namespace }}
{{- $hosts = concat $hosts (list $host $full (print $full ".svc") (print $full ".svc.cluster.local")) }}
{{- end }}
{{- with $settings.DHT_SECURITY_NAMES }}
{{- $hosts = append $hosts (join "," .) }}
{{- end }}
# DNS names for the individual nodes, which must discover each other before any is ready.
apiVersion: v1
kind: Service
metadata: {name: {{ $nodes }}, labels: {{ toJson $labels }}}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{ toJson $labels }}
  ports:
    - {name: grpc, port: 7000, appProtocol: tcp}  # a service mesh that treats it as gRPC only would break the other protocols
---
# The address for clients: any node that is ready.
apiVersion: v1
kind: Service
metadata: {name: {{ $name }}, labels: {{ toJson $labels }}}
spec:
  selector: {{ toJson $labels }}
  ports:
    - {name: grpc, port: 7000, appProtocol: tcp}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: {{ $name }}, labels: {{ toJson $labels }}}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {{ toJson $labels }}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: {{ $name }}, labels: {{ toJson $labels }}}
spec:
  serviceName: {{ $nodes }}
  replicas: {{ .Values.replicas }}
  podManagementPolicy: Parallel  # with OrderedReady, the first node would wait forever for the second
  minReadySeconds: 10  # lets a restarted node catch up before a rolling update restarts the next
  selector: {matchLabels: {{ toJson $labels }}}
  template:
    metadata: {labels: {{ toJson $labels }}}
    spec:
      enableServiceLinks: false
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 30  # time to drain in-flight requests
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
      # No constraint on zones: the scheduler would ignore all constraints for a machine without that label.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {{ toJson $labels }}}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            {{- range list "kubernetes.io/hostname" "topology.kubernetes.io/zone" }}
            - weight: 100
              podAffinityTerm: {topologyKey: {{ . }}, labelSelector: {matchLabels: {{ toJson $labels }}}}
            {{- end }}
      containers:
        - name: dht
          image: {{ .Values.image }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          # Nothing here may depend on the number of replicas, or scaling would restart every node.
          env:
            - {name: DHT_NODE_ID, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: DHT_NODE_ADVERTISE, value: $(DHT_NODE_ID).{{ $domain }}:7000}
            # Kubernetes 1.35 and later set this label on pods. Without it the node has no zone.
            - {name: DHT_NODE_ZONE, valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}}
            - {name: DHT_PEERS, value: {{ join "," $seeds | quote }}}
            - {name: DHT_CLUSTER_NAME, value: {{ $name }}}
            - {name: DHT_SECURITY_NAMES, value: {{ join "," $hosts | quote }}}
            {{- if .Values.certs }}
            - {name: DHT_SECURITY_CERTS, value: /etc/agi-dht/certs}
            {{- else }}
            - {name: AGI_DHT_HOME, value: /etc/agi-dht}
            {{- end }}
            {{- if .Values.backup.schedule }}
            - {name: DHT_STORAGE_SNAPSHOTS_EXPECTED, value: "true"}
            {{- end }}
            {{- range $key, $value := omit $settings "DHT_SECURITY_NAMES" }}
            {{- /* Numbers from a values file are floats, so a large one would render as 1.34217728e+08. */}}
            {{- if and (kindIs "float64" $value) (eq $value (float64 (int64 $value))) }}
            {{- $value = int64 $value }}
            {{- end }}
            - {name: {{ $key }}, value: {{ $value | toString | quote }}}
            {{- end }}
          ports:
            - {name: grpc, containerPort: 7000}
          # A large store takes minutes to open after a crash.
          startupProbe: {httpGet: {path: /healthz, port: grpc, scheme: {{ $scheme }}}, periodSeconds: 5, failureThreshold: 120}
          livenessProbe: {httpGet: {path: /healthz, port: grpc, scheme: {{ $scheme }}}, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6}
          readinessProbe: {httpGet: {path: /readyz, port: grpc, scheme: {{ $scheme }}}, periodSeconds: 5, timeoutSeconds: 3}
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/agi/dht}
            - {name: tmp, mountPath: /tmp}
            - {name: certs, mountPath: /etc/agi-dht/certs, readOnly: true}
      volumes:
        - {name: tmp, emptyDir: {}}
        - {name: certs, secret: {secretName: {{ .Values.certs | default .Values.ca | default (printf "%s-ca" $name) }}, defaultMode: 0440}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources: {requests: {storage: {{ .Values.storage.size }}}}
