# Three nodes without Helm. The pods must find each other before any of them is ready, which needs the two commented
# settings. They must also share a certificate authority, so create one first, with an identity for yourself:
#
#   agi-dht certs user me --role admin --certs ./certs
#   kubectl create secret generic dht-certs --from-file=certs/ca.key --from-file=certs/ca.crt
#
# When you increase `replicas`, leave --peers and the expected nodes unchanged. The peers list the first pods by name,
# because with only the service's name, new pods would form a second cluster if all old pods were absent from DNS.
apiVersion: v1
kind: Service
metadata: {name: dht}
spec:
  clusterIP: None
  publishNotReadyAddresses: true      # publish DNS records for pods that are not ready
  selector: {app: dht}
  ports: [{name: grpc, port: 7000}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: dht}
spec:
  serviceName: dht
  replicas: 3
  podManagementPolicy: Parallel       # the default, OrderedReady, waits for each pod to be ready
  selector: {matchLabels: {app: dht}}
  template:
    metadata: {labels: {app: dht}}
    spec:
      securityContext: {fsGroup: 7000}
      containers:
        - name: dht
          image: YOUR_IMAGE
          command: [agi-dht, serve, --host, 0.0.0.0, --node-id, $(POD), --advertise, "$(POD).dht:7000",
                    --peers, "dht-0.dht:7000,dht-1.dht:7000,dht-2.dht:7000", --path, /data, --certs, /certs]
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: DHT_CLUSTER_EXPECTED_NODES, value: "3"}
          readinessProbe: {httpGet: {path: /readyz, port: 7000, scheme: HTTPS}}
          volumeMounts: [{name: data, mountPath: /data}, {name: certs, mountPath: /certs, readOnly: true}]
      volumes: [{name: certs, secret: {secretName: dht-certs, defaultMode: 0440}}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 10Gi}}}
