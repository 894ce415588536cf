{{- define "aklight.jobsVariables" -}}
- { name: AKLIGHT_BROKERS, value: {{ include "aklight.brokers" .root | quote }} }
- { name: AKLIGHT_KEY_FILE, value: /app/key/key }
- { name: AKLIGHT_CA, value: /app/key/ca.pem }
{{- if eq .component "jobs-server" }}
- { name: AKLIGHT_JOBS_LISTEN, value: "0.0.0.0:7060" }
- { name: AKLIGHT_ADVERTISE, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
{{- end }}
{{- end }}

{{- if .Values.jobs.workers }}
{{- range $role := list "server" "worker" }}
{{- with $ }}
{{- $pod := dict "root" . "component" (print "jobs-" $role) "values" .Values.jobs }}
{{- $labels := include "aklight.labels" (list . $pod.component) }}
{{- $variables := include "aklight.jobsVariables" $pod }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-jobs-{{ $role }}
  labels: {{- $labels | nindent 4 }}
spec:
  replicas: {{ ternary 1 (int .Values.jobs.workers) (eq $role "server") }}
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template:
    metadata:
      {{- include "aklight.podMetadata" $pod | nindent 6 }}
    spec:
      {{- include "aklight.pod" $pod | nindent 6 }}
      automountServiceAccountToken: false
      # Programs may leave processes behind, which the pod's first process then reaps.
      shareProcessNamespace: true
      initContainers:
        - name: key
          {{- include "aklight.container" $pod | nindent 10 }}
          command: [aklight-jobs-keys, jobs-{{ $role }}]
          env:
            - { name: AKLIGHT_BROKERS, value: {{ include "aklight.brokers" . | quote }} }
            - { name: AKLIGHT_CLUSTER_SECRET_FILE, value: /app/secret/cluster.secret }
          volumeMounts:
            - { name: secret, mountPath: /app/secret, readOnly: true }
            - { name: key, mountPath: /app/keys/jobs-{{ $role }} }
      containers:
        - name: {{ $role }}
          {{- include "aklight.container" (merge (dict "image" .Values.jobs.image) $pod) | nindent 10 }}
          command: [aklight-jobs, {{ $role }}]
          {{- include "aklight.env" (dict "values" .Values.jobs "variables" $variables) | nindent 10 }}
          volumeMounts:
            - { name: key, mountPath: /app/key, readOnly: true }
            - { name: work, mountPath: /tmp }
      volumes:
        {{- include "aklight.secretVolume" . | nindent 8 }}
        - { name: key, emptyDir: { medium: Memory } }
        - { name: work, emptyDir: {} }
{{- end }}
{{- end }}
{{- end }}
