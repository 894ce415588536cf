{{- define "aklight.consumerVariables" -}}
- { name: AKLIGHT_ID, value: consumer1 }
- { name: AKLIGHT_BROKERS, value: {{ include "aklight.brokers" . | quote }} }
- { name: AKLIGHT_KEY_FILE, value: /app/key/consumer.key }
- { name: AKLIGHT_CA, value: /app/key/ca.pem }
- { name: AKLIGHT_OFFSETS_DIR, value: /app/data/offsets }
- { name: AKLIGHT_SAMPLES, value: "false" }
- { name: AKLIGHT_PUBLIC_URL, value: {{ .Values.publicUrl | quote }} }
{{- if .Values.consumer.rules }}
- { name: AKLIGHT_RULES, value: /app/rules/rules.toml }
{{- end }}
{{- end }}

{{- $pod := dict "root" . "component" "consumer" "values" .Values.consumer }}
{{- $labels := include "aklight.labels" (list . $pod.component) }}
{{- $variables := include "aklight.consumerVariables" . }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-rules
  labels: {{- $labels | nindent 4 }}
data:
  rules.toml: {{ .Values.consumer.rules | quote }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}-consumer
  labels: {{- $labels | nindent 4 }}
spec:
  serviceName: {{ .Release.Name }}-consumer
  replicas: 1
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template:
    metadata:
      {{- $annotations := dict "checksum/rules" (sha256sum .Values.consumer.rules) }}
      {{- include "aklight.podMetadata" (merge (dict "annotations" $annotations) $pod) | nindent 6 }}
    spec:
      {{- include "aklight.pod" $pod | nindent 6 }}
      automountServiceAccountToken: false
      initContainers: {{- include "aklight.keyContainer" $pod | nindent 8 }}
      containers:
        - name: consumer
          {{- include "aklight.container" $pod | nindent 10 }}
          command: [aklight, consumer]
          {{- include "aklight.env" (dict "values" .Values.consumer "variables" $variables) | nindent 10 }}
          volumeMounts:
            - { name: data, mountPath: /app/data }
            - { name: key, mountPath: /app/key, readOnly: true }
            - { name: rules, mountPath: /app/rules, readOnly: true }
      volumes:
        {{- include "aklight.keyVolumes" . | nindent 8 }}
        - { name: rules, configMap: { name: {{ .Release.Name }}-rules } }
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: {{ .Values.consumer.storage | quote }} } }
        {{- with .Values.brokers.storageClassName }}
        storageClassName: {{ quote . }}
        {{- end }}
