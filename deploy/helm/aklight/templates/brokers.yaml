{{- define "aklight.brokerVariables" -}}
- { name: POD_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
- name: POD_INDEX
  valueFrom: { fieldRef: { fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']" } }
# It is empty unless the cluster copies the node's zone to its pods.
- name: AKLIGHT_RACK
  valueFrom: { fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" } }
- { name: AKLIGHT_ADVERTISE, value: "$(POD_NAME).{{ include "aklight.domain" . }}" }
- { name: AKLIGHT_PEERS, value: {{ include "aklight.peers" . | quote }} }
- { name: AKLIGHT_DATA_DIR, value: /app/data/broker }
- { name: AKLIGHT_CLUSTER_SECRET_FILE, value: /app/secret/cluster.secret }
- { name: AKLIGHT_LISTEN_KAFKA, value: "0.0.0.0:9092" }
- { name: AKLIGHT_LISTEN_MQTT, value: "0.0.0.0:1883" }
- { name: AKLIGHT_PUBLIC_URL, value: {{ .Values.publicUrl | quote }} }
- name: AKLIGHT_CLI_COMMAND
  value: kubectl exec -n {{ .Release.Namespace }} {{ .Release.Name }}-broker-0 -- aklight
{{- with .Values.brokers.objectStore }}
- { name: AKLIGHT_OBJECT_STORE, value: {{ quote . }} }
{{- end }}
{{- end }}

{{- $pod := dict "root" . "component" "broker" "values" .Values.brokers }}
{{- $labels := include "aklight.labels" (list . $pod.component) }}
{{- $variables := include "aklight.brokerVariables" . }}
# Gives each broker a name. Brokers must find each other before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-brokers
  labels: {{- $labels | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- $labels | nindent 4 }}
  ports: [{ name: peer, port: 7090 }]
---
# Any ready broker serves any client.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{- $labels | nindent 4 }}
spec:
  selector: {{- $labels | nindent 4 }}
  ports:
    - { name: line, port: 7000 }
    - { name: http, port: 7070 }
    - { name: kafka, port: 9092 }
    - { name: mqtt, port: 1883 }
---
# Two brokers that stop together could have two of the three replicas of a partition.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}-broker
  labels: {{- $labels | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- $labels | nindent 6 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}-broker
  labels: {{- $labels | nindent 4 }}
spec:
  serviceName: {{ .Release.Name }}-brokers
  replicas: {{ len .Values.brokers.ids }}
  # No broker is ready until a majority runs.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template:
    metadata:
      {{- include "aklight.podMetadata" $pod | nindent 6 }}
    spec:
      {{- include "aklight.pod" $pod | nindent 6 }}
      automountServiceAccountToken: false
      containers:
        - name: broker
          {{- include "aklight.container" $pod | nindent 10 }}
          command:
            - bash
            - -c
            - ids=({{ range .Values.brokers.ids }} {{ int . }}{{ end }} ); exec aklight broker --node-id="${ids[POD_INDEX]}"
          {{- include "aklight.env" (dict "values" .Values.brokers "variables" $variables) | nindent 10 }}
          ports:
            - { name: line, containerPort: 7000 }
            - { name: http, containerPort: 7070 }
            - { name: peer, containerPort: 7090 }
            - { name: kafka, containerPort: 9092 }
            - { name: mqtt, containerPort: 1883 }
          # /livez responds while the logs are being opened, so a long start needs no startup probe.
          livenessProbe:
            httpGet: { path: /livez, port: http }
            # A restart does not help a broker that is only slow because its node is busy.
            periodSeconds: 20
            timeoutSeconds: 20
            failureThreshold: 4
          # The consumer needs a broker, so a broker must not need the consumer.
          readinessProbe:
            httpGet: { path: "/readyz?exclude=alerting", port: http }
            periodSeconds: 5
            timeoutSeconds: 15
          volumeMounts:
            - { name: data, mountPath: /app/data }
            - { name: secret, mountPath: /app/secret, readOnly: true }
      volumes: {{- include "aklight.secretVolume" . | nindent 8 }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: {{ .Values.brokers.storage | quote }} } }
        {{- with .Values.brokers.storageClassName }}
        storageClassName: {{ quote . }}
        {{- end }}
