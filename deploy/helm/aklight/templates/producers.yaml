{{- define "aklight.producerVariables" -}}
- { name: AKLIGHT_ID, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
- { name: NODE_IP, valueFrom: { fieldRef: { fieldPath: status.hostIP } } }
- { name: AKLIGHT_BROKERS, value: {{ include "aklight.brokers" . | quote }} }
- { name: AKLIGHT_KEY_FILE, value: /app/key/producer.key }
- { name: AKLIGHT_CA, value: /app/key/ca.pem }
- { name: AKLIGHT_DOCKER, value: "off" }
- { name: AKLIGHT_HOST_ROOT, value: /host }
- { name: AKLIGHT_SCRAPE_CONFIG, value: /app/data/scrape.yml }
- { name: AKLIGHT_SPOOL_DIR, value: /app/data/spool }
{{- end }}

{{- if .Values.producers.enabled }}
{{- $pod := dict "root" . "component" "producer" "values" .Values.producers }}
{{- $labels := include "aklight.labels" (list . $pod.component) }}
{{- $variables := include "aklight.producerVariables" . }}
{{- $role := printf "%s-%s-producer" .Release.Namespace .Release.Name }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ .Release.Name }}-producer
  labels: {{- $labels | nindent 4 }}
---
# The kubelet requires this permission for /metrics/cadvisor.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $role }}
  labels: {{- $labels | nindent 4 }}
rules: [{ apiGroups: [""], resources: [nodes/metrics], verbs: [get] }]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $role }}
  labels: {{- $labels | nindent 4 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $role }} }
subjects: [{ kind: ServiceAccount, name: {{ .Release.Name }}-producer, namespace: {{ .Release.Namespace | quote }} }]
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ .Release.Name }}-producer
  labels: {{- $labels | nindent 4 }}
spec:
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template:
    metadata:
      {{- include "aklight.podMetadata" $pod | nindent 6 }}
    spec:
      {{- include "aklight.pod" $pod | nindent 6 }}
      serviceAccountName: {{ .Release.Name }}-producer
      initContainers: {{- include "aklight.keyContainer" $pod | nindent 8 }}
      containers:
        - name: producer
          {{- include "aklight.container" $pod | nindent 10 }}
          command:
            - bash
            - -c
            - |
              [[ $NODE_IP == *:* ]] && NODE_IP="[$NODE_IP]"
              account=/var/run/secrets/kubernetes.io/serviceaccount
              echo "
              global: { scrape_interval: ${AKLIGHT_SCRAPE_INTERVAL:-15s} }
              scrape_configs:
                - job_name: cadvisor
                  scheme: https
                  metrics_path: /metrics/cadvisor
                  authorization: { credentials_file: $account/token }
                  tls_config: { {{ ternary "insecure_skip_verify: true" "ca_file: $account/ca.crt" .Values.producers.kubelet.insecureSkipVerify }} }
                  static_configs:
                    - targets: ['$NODE_IP:{{ int .Values.producers.kubelet.port }}']
                      labels: { instance: '$AKLIGHT_ID', node: '$AKLIGHT_ID' }
              " >"$AKLIGHT_SCRAPE_CONFIG"
              exec aklight producer
          {{- include "aklight.env" (dict "values" .Values.producers "variables" $variables) | nindent 10 }}
          volumeMounts:
            - { name: data, mountPath: /app/data }
            - { name: key, mountPath: /app/key, readOnly: true }
            - { name: host, mountPath: /host, readOnly: true, mountPropagation: HostToContainer }
      volumes:
        {{- include "aklight.keyVolumes" . | nindent 8 }}
        - { name: data, emptyDir: {} }
        - { name: host, hostPath: { path: / } }
{{- end }}
